package endtoend

import (
	"net/netip"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// In these situations clients dial addresses that do not simply belong to one host and its network.
var addressSituations = []situation{
	{name: "same-address", arrange: shareAddresses, play: balanceSharedAddresses},
	{
		// A VRRP address is in the configuration of all hosts. It is on h1, and then moves to h2.
		name: "keepalived-vip", warns: []string{"address-gone"}, hosts: 2, manual: true,
		arrange: func(s *site) {
			s.host(1).shell("ip addr add 198.51.100.50/24 dev eth0")
			s.configureAll("interfaces", "[eth0]")
			s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, 198.51.100.50]}]")
		},
		play: func(s *site) {
			h1, h2, vip := s.host(1), s.host(2), netip.MustParseAddr("198.51.100.50")
			s.launchRouters()
			s.awaitRedirect(h1)
			h1.frontend = vip
			require.Zero(s.t, s.countRedirects(h1, 12, useOnce))
			h1.shell("ip addr del 198.51.100.50/24 dev eth0")
			h2.shell("ip addr add 198.51.100.50/24 dev eth0")
			s.gateway.shell("ip neigh flush to 198.51.100.50")
			s.awaitLine(h2, "status", "h2 "+redirectsNone, "h1", "198.51.100.50")
			h2.frontend = vip
			require.Zero(s.t, s.countRedirects(h2, 12, useOnce))
		},
	},
	{
		// Each host also has an address from another network, as providers give them. Only h2 is told of that network.
		name: "floating-address", warns: []string{"some of a peer's addresses"}, manual: true,
		arrange: func(s *site) {
			s.shellOnAll("ip addr add 192.0.2.@/32 dev eth0")
			s.gateway.shell("for n in 1 2 3; do ip route add 192.0.2.$n via 198.51.100.$n; done")
			s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, 192.0.2.@]}]")
			s.host(2).config["alias_prefixes"] = "[198.51.100.0/24, 192.0.2.0/24]"
			s.host(1).frontend = netip.MustParseAddr("192.0.2.1")
		},
		play: func(s *site) {
			s.launchRouters()
			s.awaitRedirect(s.host(1))
			holdConnections(s)
			for _, c := range s.held {
				require.NotEqual(s.t, "h3", c.server)
			}
			s.awaitLine(s.host(1), "doctor", "h1 "+redirectsNone, "h3")
		},
	},
}

func useOnce(c *connection) error {
	defer c.Close()
	return c.exchange()
}

var sharedAddrs = []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8:9::1")}

// shareAddresses gives all hosts the same addresses. The gateway's hash happens to send the client to h1. No ICMP
// error reaches the client, so its segments must fit the tunnel from the start.
func shareAddresses(s *site) {
	s.shellOnAll("ip addr add 192.0.2.1/32 dev lo; ip addr add 2001:db8:9::1/128 dev lo")
	s.gateway.shell("ip route add 192.0.2.1 via 198.51.100.1; ip route add 2001:db8:9::1 via 2001:db8:1::1")
	s.gateway.shell("nft 'table inet quiet { chain forward { type filter hook forward priority filter; meta l4proto { icmp, ipv6-icmp } drop; }; }'")
	s.configureAll("interfaces", "[eth0]")
	s.configureAll("services", `[{name: web, port: 80, policy: rr, addrs: [192.0.2.1, "2001:db8:9::1"]}]`)
}

func balanceSharedAddresses(s *site) {
	h1 := s.host(1)
	for _, h1.frontend = range sharedAddrs {
		s.awaitRedirect(h1)
		s.dialMany(h1, 18, s.hold)
	}
	if s.control {
		return
	}
	h1.awaitOutput("status", `Paths between hosts: \d+ by tunnel\.`)
	for _, h := range s.hosts[1:] {
		require.Zero(s.t, h.readMetric(`carom_flows_decided_total{outcome="redirected",service="web"}`), "%s has decided again", h.Name())
	}
	// The next router of h1 inherits nothing, and must sync its flows with its peers.
	h1.stopRouter(unix.SIGKILL)
	s.gateway.shell("nft 'add rule inet quiet forward meta l4proto tcp drop'") // or h1's kernel would reset them meanwhile
	h1.mustCarom("remove", "--force")
	s.startRouters()
	s.gateway.shell("nft flush chain inet quiet forward")
}
