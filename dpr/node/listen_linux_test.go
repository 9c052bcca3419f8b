package node_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
)

// A program keeps serving when its router fails, or when another program already runs one.
func TestListenOutlivesItsRouter(t *testing.T) {
	t.Parallel()
	w := newWorld(t, false, "a", "b")
	a := w.hosts["a"]
	listen := func(port uint16) (ln *node.Listener, log *logbook) {
		log = new(logbook)
		cfg := a.role("").config()
		cfg.Services[0].Port, cfg.Logger = port, slog.New(slog.NewTextHandler(log, nil))
		require.NoError(t, a.Do(func() (err error) {
			ln, err = node.Listen(cfg)
			return err
		}))
		return ln, log
	}
	dial := func(port uint16) net.Conn {
		c, err := w.hosts["b"].DialContext(t.Context(), "tcp", netip.AddrPortFrom(a.addr, port).String())
		require.NoError(t, err)
		return c
	}
	first, log := listen(port)
	require.NotNil(t, first.Node())
	requireServes(t, first, dial(port))

	second, said := listen(port + 1)
	require.Nil(t, second.Node())
	requireServes(t, second, dial(port+1))
	require.Contains(t, said.String(), "run the carom command with a service for each")
	require.NoError(t, second.Close())

	client := dial(port)
	c, err := first.Accept()
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	require.ErrorIs(t, first.Drain(ctx), context.DeadlineExceeded, "a connection that stays does not keep the program")
	require.NoError(t, errors.Join(c.Close(), client.Close()))

	links, err := a.Netlink().LinkList()
	require.NoError(t, err)
	for _, l := range links {
		if l.Type() == "tuntap" {
			require.NoError(t, a.Netlink().LinkDel(l))
		}
	}
	eventually(t, "the router ends", func() bool { return strings.Contains(log.String(), "this host serves all its own clients") })
	require.True(t, first.Node() == nil, "a failed node would still report that it is up")
	requireServes(t, first, dial(port))
	require.NoError(t, first.Drain(t.Context()))
	require.NoError(t, first.Close())
}
