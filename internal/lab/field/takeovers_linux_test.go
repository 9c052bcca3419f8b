package field

import (
	"fmt"
	"net/netip"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations h1 fails, and later returns.
var takeoverSituations = []situation{
	{
		name: "relayed-takeover", noNAT: true,
		arrange: func(s *site) {
			s.configureAll("services", webOnBoth)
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
}

// outliveEntryHost follows the connections that h1 has redirected through its takeover and its return.
func outliveEntryHost(s *site, frontends ...netip.Addr) {
	h1 := s.host(1)
	holdAtEachPeer := func() {
		for _, h1.frontend = range frontends {
			servers := make(map[string]bool)
			await(s.t, "both peers serve "+h1.frontend.String(), func() (string, bool) {
				s.countRedirects(h1, 3, func(c *connection) error {
					servers[c.server] = true
					return s.hold(c)
				})
				haveBoth := servers["h2"] && servers["h3"]
				return fmt.Sprint(servers), haveBoth || s.control
			})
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

	h1.router = h1.spawnRouter()
	require.True(s.t, h1.router.awaitStart(s.t))
	require.NoError(s.t, s.lab.SetLink(h1.Host, true))
	s.awaitLog("address-returned")
	s.startRouters()
	holdAtEachPeer()
}
