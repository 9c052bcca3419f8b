package endtoend

import (
	"net/netip"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations h1 fails, and a peer takes over its addresses.
var takeoverSituations = []situation{
	{
		name: "relayed-takeover", noNAT: true, services: webOnBoth,
		arrange: func(s *site) {
			s.configureAll("path", "tunnel-and-back")
		},
		play: func(s *site) { outliveEntryHost(s, s.host(1).Addr4(), s.host(1).Addr6()) },
	},
	{
		// The addresses have no prefix of their own, as with kube-vip or DHCPv6.
		name: "single-addresses", noNAT: true,
		arrange: func(s *site) {
			s.shellOnAll("ip addr add 198.51.100.10@/32 dev eth0; ip addr add 2001:db8:7::@/128 dev eth0 nodad; ip route add 2001:db8:7::/64 dev eth0")
			s.gateway.shell("ip route add 2001:db8:7::/64 dev eth0")
			s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: [198.51.100.10@, "2001:db8:7::@"]}]`)
		},
		play: func(s *site) {
			outliveEntryHost(s, netip.MustParseAddr("198.51.100.101"), netip.MustParseAddr("2001:db8:7::1"))
		},
	},
	{
		name: "takeover-during-restart", noNAT: true, hosts: 4, play: failWhileRouterIsAway, services: withGame,
		arrange: (*site).addClients,
	},
	{
		// h2 notices a failure a little later than h3 does.
		name: "sessions-move-once", heavy: true, noNAT: true, play: failServingHost, services: withGame,
		arrange: func(s *site) {
			s.addClients()
			s.host(2).config["period"] = "800ms"
			s.host(2).config["takeover"] = "no"
			s.host(3).config["weight"] = "0"
		},
	},
}

// outliveEntryHost follows the connections that h1 has redirected through its takeover and its return.
func outliveEntryHost(s *site, frontends ...netip.Addr) {
	h1 := s.host(1)
	holdAtEachPeer := func() {
		for _, h1.frontend = range frontends {
			s.holdUntilServedBy(h1, "h2", "h3")
		}
		s.exchangeOnAll()
	}
	holdAtEachPeer()
	if s.control {
		return
	}

	logtest.Expect(s.t, logtest.Outage)
	h1.stopRouter(unix.SIGKILL)
	require.NoError(s.t, s.lab.SetLink(h1.Host, false))
	s.closeHeld(func(c *connection) bool { return c.server == "h1" })
	s.awaitLog("address-taken")
	holdAtEachPeer()

	h1.startRouter()
	require.NoError(s.t, s.lab.SetLink(h1.Host, true))
	s.awaitLog("address-returned")
	s.startRouters()
	holdAtEachPeer()
}

// sessionsAt returns UDP sessions of both address families that are dialled at one host, and served by another.
func (s *site) sessionsAt(entry, server *host) (found []question) {
	for _, to := range entry.Addrs() {
		await(s.t, server.Name()+" serves a session", func() (string, bool) {
			ask := s.sessions([]visitor{{kind: kind{"udp", to}}}, 80)[0]
			name, err := ask()
			require.NoError(s.t, err)
			if name == server.Name() {
				found = append(found, ask)
			}
			return name, name == server.Name()
		})
	}
	return found
}

// failWhileRouterIsAway lets the entry host fail while h2 cannot tell the standby which sessions it serves.
func failWhileRouterIsAway(s *site) {
	h1, h2 := s.host(1), s.host(2)
	if s.control {
		s.sessionsAt(h1, h1)
		return
	}
	s.keepHosts(s.sessionsAt(h1, h2), func() {
		h2.stopRouter(unix.SIGTERM)
		s.failHost(h1)
		time.Sleep(time.Second) // The clients' datagrams reach the standby.
		h2.startRouter()
	})
	s.sessionsAt(h1, s.host(3))
}

// failServingHost requires that h1's clients go straight to the host that they will stay with. If h2 went on redirecting
// them to h1's address, the standby h3 would serve them for a moment.
func failServingHost(s *site) {
	h1, h2 := s.host(1), s.host(2)
	if s.control {
		s.sessionsAt(h2, h2)
		return
	}
	sessions := s.sessionsAt(h2, h1)
	successors := make([]string, len(sessions))
	awaitMoves := startInParallel(len(sessions), func(i int) (err error) {
		for successors[i] = "h1"; successors[i] == "h1"; time.Sleep(50 * time.Millisecond) {
			successors[i], err = sessions[i]()
		}
		return err
	})
	s.failHost(h1)
	require.NoError(s.t, awaitMoves())
	require.Equal(s.t, []string{"h2", "h2"}, successors)
}
