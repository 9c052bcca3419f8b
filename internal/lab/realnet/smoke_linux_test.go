package realnet

import (
	"context"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// Each datapath carries a redirected connection on the real kernel. This is the only cluster of kernels in a short run.
// A starving host rightly keeps or loses connections, so the test waits for one that works. The long tests require more.
func TestSmoke(t *testing.T) {
	for datapath, needs := range map[node.Datapath][]lab.Need{node.BPF: {lab.BPF}, node.Userspace: {lab.NFTables}} {
		t.Run(string(datapath), func(t *testing.T) {
			t.Parallel()
			w := newWorldIn(t, lab.NewForUntimedTest(t, needs...))
			addIPv4Host := func(name string, last byte) *lab.Host { // The kernel may lack IPv6.
				h, err := w.lab.AddHost(name, addrsOn(near, last)[0])
				require.NoError(t, err)
				return h
			}
			w.client = addIPv4Host("client", 101)
			w.addHost(addIPv4Host("a", 1), false)
			w.addHost(addIPv4Host("b", 2), false)
			for _, h := range w.hosts {
				h.serve(t, port)
				cfg := h.configOn(datapath, "b")
				cfg.Logger = logtest.New(t, h.Name()).Logger() // a starving host may warn of anything
				h.open(t, cfg)
			}
			isRedirected := func() bool { return isEchoedBy(w.client, w.hosts["a"].at(port), "b") }
			require.Eventually(t, isRedirected, 5*limit, poll, "b serves a connection to a")
		})
	}
}

// isEchoedBy reports whether a new connection is served by a certain host, and carries data both ways. It gives up a
// connection that hangs, so that another can be tried.
func isEchoedBy(from *lab.Host, to netip.AddrPort, server string) bool {
	deadline := time.Now().Add(limit / 4)
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	defer cancel()
	socket, err := from.DialContext(ctx, "tcp", to.String())
	if err != nil {
		return false
	}
	defer socket.Close()
	_ = socket.SetDeadline(deadline) // it fails only if the socket is closed
	name := make([]byte, nameLen)
	if _, err := io.ReadFull(socket, name); err != nil || string(name) != server {
		return false
	}
	c := conn{TCPConn: socket.(*net.TCPConn)}
	return c.echo() == nil
}
