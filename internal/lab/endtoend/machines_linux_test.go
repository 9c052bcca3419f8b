package endtoend

import (
	"fmt"
	"net/netip"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations the hosts are virtual machines, or the clients retransmit their SYNs at other times.
var machineSituations = []situation{
	behindHypervisor("hypervisor-tracks", "ct state invalid drop", "4 by tunnel-and-back"),
	// The filter admits the addresses of all hosts, as it must for direct replies, but not those of clients.
	behindHypervisor("hypervisor-filters", `ether saddr $guest ip saddr != 198.51.100.0/24 drop
		ether saddr $guest ip6 saddr != { 2001:db8:1::/64, fe80::/10, :: } drop`, "2 by link, 2 by tunnel"),
	{
		name: "syns-each-second", warns: []string{logtest.Redispatches, "quic-unlisted"}, needsRouters: true, play: leaveHungHost,
		arrange: func(s *site) {
			s.configureAll("services", "[{name: web, port: 80, persistence: 5m}]")
			s.host(1).config["weight"] = "0"
			s.client.shell("sysctl -qew net.ipv4.tcp_syn_linear_timeouts=4")
		},
	},
}

// behindHypervisor puts a firewall with some rules between h1 and the switch. The probes alone must find a mode that
// works for both IP versions, so no client's handshake may change the mode: the router would warn of that.
func behindHypervisor(name, rules, wantPaths string) situation {
	arrange := func(s *site) {
		s.configureAll("services", webOnBoth)
		s.addHypervisor(s.host(1), rules)
	}
	play := func(s *site) {
		h1 := s.host(1)
		if !s.control {
			s.launchRouters()
			h1.awaitLine("status", "Paths between hosts: "+wantPaths+".")
			s.awaitChoice("web")
			s.awaitRedirect(h1)
		}
		for _, h1.frontend = range h1.Addrs() {
			s.dialMany(h1, 12, s.hold)
		}
		s.exchangeOnAll()
	}
	return situation{name: name, hosts: 2, manual: true, arrange: arrange, play: play}
}

// addHypervisor gives a host's port to a new machine, whose bridge applies some rules to the packets of both directions.
// In the rules, $guest is the host's MAC address.
func (s *site) addHypervisor(h *host, rules string) {
	hypervisor := addMachine(s.t, s.lab, "hypervisor", port("management", "10.9.0.1/24"))
	h.shell(h.fillIn(fmt.Sprintf(`ip link set eth0 down; ip link set eth0 name nic; ip link set nic netns %[1]s
		ip link add eth0 up type veth peer name guest netns %[1]s
		ip addr add 198.51.100.@/24 brd + dev eth0; ip addr add 2001:db8:1::@/64 dev eth0 nodad
		ip route add default via 198.51.100.254; ip route add default via 2001:db8:1::254`, hypervisor.Namespace())))
	hypervisor.shell(fmt.Sprintf(`ip link add br0 up type bridge nf_call_iptables 1 nf_call_ip6tables 1 mcast_snooping 0
		for port in nic guest; do ip link set $port master br0 up; done
		nft 'define guest = %v; table inet guests { chain forward { type filter hook forward priority 0; %s; }; }'`, h.MAC(s.t), rules))
	await(s.t, "the guest is reachable", func() (string, bool) {
		err := s.gateway.AwaitReset(netip.AddrPortFrom(h.Addr6(), 9), clientTimeout)
		return fmt.Sprint(err), err == nil
	})
}

// leaveHungHost lets a bound client's host ignore SYNs. The client retransmits some of them after a second each, and then
// doubles its pauses. Kernels before 6.5 always double them.
func leaveHungHost(s *site) {
	h1 := s.host(1)
	s.awaitRedirect(h1)
	s.awaitBindings(1)
	first := s.dialForName(h1, clientTimeout)
	for _, h := range s.hosts {
		if h.Name() == first {
			h.shell("nft 'table inet hung { chain input { type filter hook input priority 0; iifname eth0 tcp dport 80 drop; }; }'")
		}
	}
	require.NotContains(s.t, []string{"", first}, s.dialForName(h1, clientTimeout))
}
