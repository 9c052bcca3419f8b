package realnet

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// nameDatagrams replies to each datagram with the host's name, until the test ends or the returned socket is closed.
func (h *host) nameDatagrams(t *testing.T, port uint16) net.PacketConn {
	t.Helper()
	at := netip.AddrPortFrom(netip.IPv6Unspecified(), port) // dual-stack
	return h.replyToDatagrams(t, at, func([]byte, net.Addr) []byte { return []byte(h.Name()) })
}

// awaitName sends datagrams of one flow until a host of that name replies.
func awaitName(t *testing.T, c net.Conn, name string) {
	t.Helper()
	eventually(t, name+" replies", func() bool { return queryName(c) == name })
}

// Nothing tells a UDP client that its server, or the path to it, is gone. So existing flows move to
// another server, just like new ones.
func TestDatagramsFindAnotherServer(t *testing.T) {
	logtest.Expect(t, logtest.ServerDown, "some of a peer's addresses")
	t.Parallel()
	for name, tt := range map[string]struct {
		from, to string
		policy   lb.Policy // a's policy
		lose     func(t *testing.T, w *world, sockets map[string]net.PacketConn)
	}{
		"a peer's server is gone": {"b", "a", dprtest.SendTo("b"), func(_ *testing.T, _ *world, sockets map[string]net.PacketConn) { sockets["b"].Close() }},
		"own server is gone":      {"a", "b", policies.Random{}, func(_ *testing.T, _ *world, sockets map[string]net.PacketConn) { sockets["a"].Close() }},
		"the path is blocked": {"b", "a", dprtest.SendTo("b"), func(t *testing.T, w *world, _ map[string]net.PacketConn) {
			b := w.hosts["b"]
			cfg := b.datagramConfig(policies.Stay{})
			cfg.AliasPrefixes = []netip.Prefix{netip.PrefixFrom(b.addr, b.addr.BitLen())}
			require.NoError(t, b.Do(func() error { return b.node.Reconfigure(cfg) }))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, false, "a", "b")
			sockets := make(map[string]net.PacketConn)
			for name, h := range w.hosts {
				sockets[name] = h.nameDatagrams(t, onHost.datagram)
				policy := lb.Policy(policies.Stay{})
				if name == "a" {
					policy = tt.policy
				}
				h.open(t, h.datagramConfig(policy))
			}
			w.await(t)
			var old net.Conn
			eventually(t, "a flow to "+tt.from, func() bool {
				old = w.client.DialForTest(t, "udp", w.hosts["a"].at(onHost.datagram).String())
				return queryName(old) == tt.from
			})
			tt.lose(t, w, sockets)
			awaitName(t, old, tt.to)
			for range 10 {
				c := w.client.DialForTest(t, "udp", w.hosts["a"].at(onHost.datagram).String())
				awaitName(t, c, tt.to)
				c.Close()
			}
		})
	}
}

// queryName sends a datagram and returns the name of the host that replies promptly, if any.
func queryName(c net.Conn) string {
	b := make([]byte, 10)
	_, _ = c.Write([]byte("?")) // any error refers to the previous datagram
	_ = c.SetReadDeadline(time.Now().Add(20 * poll))
	n, _ := c.Read(b)
	return string(b[:n])
}

// datagramConfig returns a configuration with a single UDP service.
func (h *host) datagramConfig(policy lb.Policy) node.Config {
	cfg := h.role("").config()
	cfg.Services = []node.Service{{Name: "datagrams", Proto: dpr.UDP, Port: onHost.datagram, Policy: policy}}
	return cfg
}
