package netstack

import (
	"context"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// waitLimit limits the wait for what must happen.
const waitLimit = time.Minute

// join returns a wire for the addresses. Its queue is so long that it loses nothing.
func join(t testing.TB, n *dprtest.Network, addrs ...netip.Prefix) *dprtest.Endpoint {
	t.Helper()
	wire, err := n.Join(dprtest.Link{Queue: 1 << 16})
	require.NoError(t, err)
	for _, a := range addrs {
		require.NoError(t, wire.Add(a.Addr()))
	}
	return wire
}

// start makes a host on the network and runs it until the test ends.
func start(t testing.TB, n *dprtest.Network, c Config) *Host {
	t.Helper()
	c.Wire = join(t, n, c.Addrs...)
	h, err := New(c)
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- h.Run(context.Background()) }()
	t.Cleanup(func() {
		require.NoError(t, h.Close())
		require.NoError(t, <-done)
	})
	return h
}

// startPassThrough replaces the router: it lets all captured packets pass.
func startPassThrough(t testing.TB, h *Host) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		pkts := dpr.NewPackets(batch, 2048)
		for {
			n, err := h.TUN().Read(pkts)
			if err != nil {
				return
			}
			for i := range n {
				to := h.Sender()
				if h.isForItself(pkts[i].Bytes()) {
					to = h.TUN()
				}
				if _, err := to.Write(pkts[i : i+1]); err != nil {
					return
				}
			}
		}
	}()
	t.Cleanup(func() { h.TUN().Close(); <-done })
}

// A family holds addresses of three hosts.
type family struct {
	name    string
	a, b, c netip.Prefix
}

var families = []family{
	{"IPv4", netip.MustParsePrefix("192.0.2.1/24"), netip.MustParsePrefix("192.0.2.2/24"), netip.MustParsePrefix("192.0.2.9/24")},
	{"IPv6", netip.MustParsePrefix("2001:db8::1/64"), netip.MustParsePrefix("2001:db8::2/64"), netip.MustParsePrefix("2001:db8::9/64")},
}
