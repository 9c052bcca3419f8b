package node_test

import (
	"net/netip"
	"testing"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// Each datapath carries a redirected connection on the real kernel. This is the only cluster of kernels in a short run.
// A starving host rightly keeps or loses connections, so the test waits for one that works. The long tests require more.
func TestSmoke(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	for _, datapath := range []node.Datapath{node.BPF, node.Userspace} {
		t.Run(string(datapath), func(t *testing.T) {
			t.Parallel()
			w := newWorldIn(t, lab.NewForUntimedTest(t))
			w.addHosts(t, false, "a", "b")
			for _, h := range w.hosts {
				h.serve(t, port)
				cfg := h.role("b").config()
				cfg.Datapath = datapath
				h.open(t, cfg)
			}
			for range polls(t, "b serves a connection to a") {
				if isEchoedBy(w.client, w.hosts["a"].at(port), "b") {
					break
				}
			}
		})
	}
}

// isEchoedBy reports whether a new connection is served by a certain host, and carries data both ways.
func isEchoedBy(from *lab.Host, to netip.AddrPort, server string) bool {
	c, err := dial(from, to)
	if err != nil {
		return false
	}
	defer c.Close()
	return c.served == server && c.echo() == nil
}
