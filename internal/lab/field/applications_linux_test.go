package field

import (
	"net/netip"
	"strings"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// In these situations an application needs more than an even share of connections.
var applicationSituations = []situation{
	{
		// A deploy script tests h1, and a replica on h2 dials its primary on h1.
		name: "one-host-is-meant", noNAT: true,
		arrange: func(s *site) {
			s.addClients()
			const rest = dualStackAddrs + `, policy: rr, direct: [192.168.1.100/32, "2001:db8:3::100/128"]}`
			s.configureAll("services", "[{name: web, port: 80, "+rest+", {name: game, protocol: udp, port: 80, "+rest+
				", {name: api, port: 443, policy: rr, balance_peers: yes}]")
			for _, h := range s.hosts {
				h.startServer(h.Name(), ":443")
			}
		},
		play: meanOneHost,
	},
}

const dualStackAddrs = `addrs: [198.51.100.@, "2001:db8:1::@"]`

// dialPeer connects one host to another.
func (h *host) dialPeer(k kind, port uint16) *connection {
	conn, err := h.DialContext(h.t.Context(), k.network, netip.AddrPortFrom(k.to, port).String())
	require.NoError(h.t, err)
	h.t.Cleanup(func() { conn.Close() })
	c := &connection{Conn: conn}
	require.NoError(h.t, c.readGreeting(""))
	return c
}

// drain drains a host, and returns what the command says.
func (h *host) drain(flags ...string) string {
	out, status := h.carom("drain", flags...)
	require.Zero(h.t, status, out)
	return out
}

func meanOneHost(s *site) {
	h1, h2 := s.host(1), s.host(2)
	kinds := []kind{{"tcp", h1.Addr4()}, {"tcp", h1.Addr6()}, {"udp", h1.Addr4()}, {"udp", h1.Addr6()}}
	script := func(k kind) *connection { return s.dialAs(0, k, 80) }
	replica := func(k kind) *connection { return h2.dialPeer(k, 80) }
	requireStays := func(dial func(kind) *connection, reason string) {
		for _, k := range kinds {
			await(s.t, "others are redirected", func() (string, bool) { return "", s.control || s.dialAs(1, k, 80).isRedirected() })
			for range 6 {
				require.Equal(s.t, "h1", dial(k).server, k)
			}
			if client := dial(k).LocalAddr().String(); !s.control {
				await(s.t, "explain names the reason", func() (string, bool) {
					out, _ := h1.carom("explain", client)
					return out, strings.Contains(out, reason)
				})
			}
		}
	}
	requireStays(replica, "one of the cluster's own hosts")
	if s.control {
		requireStays(script, "")
		return
	}
	await(s.t, "balance_peers balances h2", func() (string, bool) { return "", h2.dialPeer(kinds[0], 443).server == "h3" })
	require.Contains(s.t, h1.drain(), "192.168.1.100/32")
	await(s.t, "h2 avoids the drained host", func() (string, bool) { return "", replica(kinds[0]).server == "h3" })
	requireStays(script, "as direct")

	s.failHost(h1)
	s.dialAs(1, kinds[0], 80)
	s.client.shell("ip route add 198.51.100.1 via 192.168.1.1 src 192.168.1.100")
	_, err := s.dial(h1)
	require.ErrorIs(s.t, err, unix.ECONNREFUSED, "the standby must not pass for h1")
}
