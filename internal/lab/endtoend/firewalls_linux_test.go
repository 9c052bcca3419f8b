package endtoend

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations the hosts' firewalls and routes must treat a redirected connection like a direct one.
// Where they tell clients apart, the machine nat only routes, and is the stranger.
var firewallSituations = []situation{
	{
		// The firewall drops packets for reserved addresses, as many scripts do.
		name:    "bogon",
		arrange: func(s *site) { s.filterInput("accept", "ip daddr 240.0.0.0/4 drop") },
	},
	{
		// Port 80 is open only at the host's own address, and all ports are open for the peers.
		name: "firewall-own-address",
		arrange: func(s *site) {
			s.filterInput("drop", "ct state established,related accept", "iifname lo accept",
				"ip daddr 198.51.100.@ tcp dport 80 accept", "ip saddr 198.51.100.0/24 accept")
		},
	},
	{
		// The firewall has the rules of SETUP.md, for a UDP service.
		name: "udp-firewall", hosts: 2,
		arrange: func(s *site) {
			s.configureAll("services", `[{name: game, protocol: udp, port: 80, policy: rr, addrs: [198.51.100.@, "2001:db8:1::@"]}]`)
			s.filterFamily("inet", "drop", "ct state established,related accept", "iifname lo accept", "meta l4proto { icmp, ipv6-icmp } accept",
				"udp dport { 80, 6080, 6082 } accept", "tcp dport 6080 accept")
		},
		play: func(s *site) {
			h1 := s.host(1)
			for _, h1.frontend = range h1.Addrs() {
				s.awaitUDPRedirect(h1)
			}
		},
	},
	{name: "peer-drops-udp", warns: []string{"server-ejected"}, hosts: 2, arrange: closeToDatagrams("drop", "198.51.100.@"), play: ejectClosedPeer},
	{name: "peer-rejects-udp-ipv6", warns: []string{"server-ejected"}, hosts: 2, arrange: closeToDatagrams("reject", "2001:db8:1::@"), play: ejectClosedPeer},
	{
		// h1 lets no packet leave that has another's address. In user space, those for its own servers pass that rule.
		name: "egress-filter", warns: []string{logtest.Blocked}, hosts: 2, manual: true, services: webOnBoth,
		arrange: func(s *site) {
			s.host(1).shell(s.host(1).fillIn(guardEgress))
		},
		play: func(s *site) {
			h1 := s.host(1)
			s.launchRouters()
			if !s.control && s.datapath == userspace {
				s.dialAtOnce(h1, 12)
				h1.awaitLine("doctor", "h1", "no packets reach the router", "eth0", "hook egress")
				for _, h1.frontend = range []netip.Addr{h1.Addr6(), h1.Addr4()} {
					require.Zero(s.t, s.countRedirects(h1, 6, s.hold))
				}
				h1.shell("nft insert rule netdev guard out meta mark 0xca800015 accept")
			}
			s.awaitRedirect(h1)
			s.dialMany(h1, 12, s.hold)
		},
	},
	{
		// Each address may open only a few connections, as with "ufw limit". A limit of 1 shows any probe.
		name: "probes-trip-limit", hosts: 2, services: webOnBoth,
		arrange: func(s *site) {
			s.filterFamily("inet", "accept", "ip saddr 198.51.100.1 tcp dport 80 ct state new limit rate over 1/hour burst 1 packets reject",
				"ip6 saddr 2001:db8:1::/64 iifname eth0 tcp dport 80 ct state new limit rate over 1/hour burst 1 packets reject")
			s.host(2).config["services"] = strings.Replace(s.host(2).config["services"], "policy: rr", "policy: stay", 1)
		},
		play: func(s *site) {
			s.awaitRedirect(s.host(1))
			for _, a := range []netip.Addr{s.host(2).Addr4(), s.host(2).Addr6()} {
				c := s.host(1).DialForTest(s.t, "tcp", netip.AddrPortFrom(a, 80).String()) // h1 logs in at h2
				require.NoError(s.t, c.Close())
			}
		},
	},
	{name: "firewall-bypass", noNAT: true, arrange: trustPrivateNetwork, play: admitOnlyTheClient},
	{name: "address-on-lo", noNAT: true, arrange: func(s *site) { routeFrontends(s, "lo") }, play: admitOnlyTheClient},
	{
		name: "two-nics-rp-filter",
		arrange: func(s *site) {
			joinByPrivateNetwork(s)
			s.shellOnAll("for on in all eth0 eth1; do echo 1 >/proc/sys/net/ipv4/conf/$on/rp_filter; done")
		},
	},
	{
		// The service is open only on the public interface, and the routers' ports only on the private one.
		name: "firewall-by-interface",
		arrange: func(s *site) {
			joinByPrivateNetwork(s)
			s.filterInput("drop", "ct state established,related accept", "iifname lo accept", "iifname eth0 tcp dport 80 accept",
				"iifname eth1 meta l4proto { tcp, udp } th dport { 6080, 6082 } accept")
		},
	},
	{
		// Replies leave by another interface than the one by which requests arrive.
		name:    "asymmetric-routes",
		arrange: routeAsymmetrically,
	},
	{
		// A neighbour on the public network sends packets for h1's private address to h2, whose firewall
		// trusts the private interface.
		name: "private-address-from-outside",
		arrange: func(s *site) {
			trustPrivateNetwork(s)
			s.filterInput("drop", "ip saddr 203.0.113.10 tcp dport 80 accept")
			s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [198.51.100.@]}, {name: db, port: 5432}]")
			s.startServersAt("10.0.0.@:5432")
		},
		play: func(s *site) {
			holdConnections(s)
			neighbour := s.addNeighbour()
			neighbour.shell("ip route add 10.0.0.0/24 via 198.51.100.2")
			neighbour.requireUnreachable("10.0.0.1:5432", "10.0.0.2:5432")
		},
	},
	{
		// Hosts route by source, since their default route is of no use for replies. systemd-networkd removes
		// all rules that are not its own.
		name: "rules-flushed",
		arrange: func(s *site) {
			s.addPrivateNetwork()
			require.NoError(s.t, s.lab.AddPort(s.gateway.Host, 2, port("private", "10.0.0.254/24")))
			require.NoError(s.t, s.gateway.SetSysctl("net.ipv4.conf.eth2.rp_filter", "1"))
			s.shellOnAll(`ip route replace default via 10.0.0.254; ip rule add pref 100 from 198.51.100.@ table 7
				ip route add 198.51.100.0/24 dev eth0 table 7; ip route add default via 198.51.100.254 table 7`)
		},
		play: func(s *site) {
			holdConnections(s)
			s.shellOnAll(`ip rule | while IFS=: read pref rule; do
				case $pref$rule in 0*local | 100*198.51.100.@*7 | 32766* | 32767*) ;; *) ip rule del pref $pref ;; esac; done`)
			holdConnections(s)
		},
	},
	{
		// The rules name the hosts' network. Neither a banned client nor a neighbour that sends packets for
		// h1's address to h2 gets round them, or reaches what is no service.
		name: "shadow-passes-firewall", noNAT: true, services: webRoundRobin,
		arrange: func(s *site) {
			s.filterInput("accept", "ip daddr 198.51.100.0/24 tcp dport 6379 drop", "ip saddr 203.0.113.10 ip daddr 198.51.100.0/24 drop")
			for _, address := range []string{":6379", "127.0.0.1:6380", "198.51.100.2:6381"} {
				s.host(2).occupy("tcp", address)
			}
		},
		play: func(s *site) {
			admitOnlyTheClient(s)
			neighbour := s.addNeighbour()
			neighbour.shell("ip route add 198.51.100.1 via 198.51.100.2")
			neighbour.requireUnreachable("198.51.100.2:6379", "198.51.100.1:6379", "198.51.100.1:6380", "198.51.100.1:6381", "198.51.100.1:6090")
		},
	},
	{
		// A database is a service on the private network only, and is bound there. No public address leads to
		// it, not even one that a peer has taken over.
		name: "private-service-exposed",
		arrange: func(s *site) {
			s.addPrivateNetwork()
			s.configureAll("services", "[{name: web, port: 80}, {name: db, port: 5432, addrs: [10.0.0.@]}]")
			s.startServersAt("10.0.0.@:5432")
		},
		play: func(s *site) {
			holdConnections(s)
			s.client.requireUnreachable("198.51.100.1:5432")
			neighbour := s.addNeighbour()
			neighbour.shell("ip route add 198.51.100.3 via 198.51.100.2")
			neighbour.requireUnreachable("198.51.100.3:5432")
			if !s.control {
				s.failHost(s.host(1))
				holdConnections(s) // so the address does lead to a peer
				s.client.requireUnreachable("198.51.100.1:5432")
			}
		},
	},
}

// guardEgress is a script that makes eth0 drop the packets with another source than a host's own addresses.
const guardEgress = `nft 'table netdev guard { chain out { type filter hook egress device eth0 priority 0
	ip saddr != { 198.51.100.@, 192.0.2.@, 10.0.0.@ } drop; ip6 saddr != { 2001:db8:1::@, 2001:db8:9::@, fe80::/10, :: } drop; }; }'`

// closeToDatagrams makes h2's firewall close a UDP service at an address.
func closeToDatagrams(verdict, frontend string) func(*site) {
	return func(s *site) {
		s.configureAll("services", `[{name: game, protocol: udp, port: 80, policy: rr, addrs: ["`+frontend+`"]}]`)
		s.host(1).frontend = netip.MustParseAddr(s.host(1).fillIn(frontend))
		s.host(2).shell("nft 'table inet filter { chain input { type filter hook input priority filter; udp dport 80 " + verdict + "; }; }'")
	}
}

// ejectClosedPeer requires that clients are served which repeat their requests from the same port, and that h2 is
// ejected until its firewall is open.
func ejectClosedPeer(s *site) {
	h1 := s.host(1)
	var clients []net.Conn
	var servers []string
	// sendRequests adds some clients, and lets all that have had no reply send a request. It returns their number.
	sendRequests := func(more int) (unserved int) {
		for range more {
			c := s.client.DialForTest(s.t, "udp", netip.AddrPortFrom(h1.frontend, 80).String())
			clients, servers = append(clients, c), append(servers, "")
		}
		for i, c := range clients {
			if servers[i] == "" {
				_, _ = io.WriteString(c, "hello") // an earlier request may have been rejected
				_ = c.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
				if servers[i], _ = bufio.NewReader(c).ReadString(' '); servers[i] == "" {
					unserved++
				}
			}
		}
		return unserved
	}
	await(s.t, "h2 is ejected", func() (string, bool) {
		sendRequests(4)
		return fmt.Sprint(servers), s.control || slices.Contains(h1.readStatus().listExcluded(eligibility.NoReplies), "h2")
	})
	await(s.t, "all clients are served", func() (string, bool) { return fmt.Sprint(servers), sendRequests(0) == 0 })
	if s.control {
		return
	}
	h1.awaitLine("doctor", "h2 gets no new connections", "firewall")
	s.host(2).shell("nft delete table inet filter")
	await(s.t, "h2 serves", func() (string, bool) {
		sendRequests(20) // one in a hundred is a trial
		return fmt.Sprint(servers), slices.Contains(servers, "h2 ")
	})
}

// filterInput gives all hosts the same firewall. An @ in a rule stands for the host's number.
func (s *site) filterInput(policy string, rules ...string) { s.filterFamily("ip", policy, rules...) }

func (s *site) filterFamily(family, policy string, rules ...string) {
	s.shellOnAll(fmt.Sprintf("nft 'table %s filter { chain input { type filter hook input priority filter; policy %s; %s; }; }'",
		family, policy, strings.Join(rules, "; ")))
}

// joinByPrivateNetwork makes the routers talk on a private network, while clients dial the public one.
func joinByPrivateNetwork(s *site) {
	s.addPrivateNetwork()
	s.configureAll("addr", "10.0.0.@")
	s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [198.51.100.@]}]")
}

// routeAsymmetrically sends the replies to IPv4 clients through a private network.
func routeAsymmetrically(s *site) {
	s.addPrivateNetwork()
	require.NoError(s.t, s.lab.AddPort(s.gateway.Host, 2, port("private", "10.0.0.254/24")))
	s.shellOnAll("ip route add 203.0.113.0/24 via 10.0.0.254")
}

// trustPrivateNetwork admits everything by the interfaces that do not face clients, and one client by eth0.
func trustPrivateNetwork(s *site) {
	joinByPrivateNetwork(s)
	s.filterInput("drop", "ct state established,related accept", "iifname != eth0 accept", "ip saddr 192.168.1.10 tcp dport 80 accept")
}

// routeFrontends puts the service's addresses on a trusted interface. The gateway has a route to each.
func routeFrontends(s *site, device string) {
	trustPrivateNetwork(s)
	s.shellOnAll("ip addr add 192.0.2.@/32 dev " + device)
	s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [192.0.2.@]}]")
	s.configureAll("interfaces", "[eth0]")
	s.configureAll("alias_prefixes", "[192.0.2.0/24]")
	for _, h := range s.hosts {
		h.frontend = netip.MustParseAddr(h.fillIn("192.0.2.@"))
		s.gateway.shell(h.fillIn("ip route add 192.0.2.@ via 198.51.100.@"))
	}
}

// admitOnlyTheClient requires that peers serve the client, and that their firewalls stop the stranger, whom h1 admits.
func admitOnlyTheClient(s *site) {
	if !s.control {
		s.host(1).shell("nft insert rule ip filter input meta priority ca80:16 accept") // only what is to leave for a peer
	}
	holdConnections(s)
	peer := s.host(2)
	peer.shell("nft 'table ip watch { chain input { type filter hook input priority filter - 1; ip saddr 203.0.113.10 counter; }; }'")
	await(s.t, "the stranger has met the firewall of a peer", func() (string, bool) {
		s.nat.requireUnreachable(netip.AddrPortFrom(s.host(1).frontend, 80).String())
		return "", s.control || peer.readCounter("table ip watch") > 0
	})
}

// requireUnreachable dials each address many times. No handshake may succeed.
func (m machine) requireUnreachable(addresses ...string) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(m.t.Context(), 1500*time.Millisecond) // each SYN is retransmitted once
	defer cancel()
	require.NoError(m.t, lab.InParallel(20*len(addresses), func(i int) error {
		c, err := m.DialContext(ctx, "tcp", addresses[i%len(addresses)])
		if err != nil {
			return nil
		}
		defer c.Close()
		return fmt.Errorf("%s has got in at %v", m.Name(), c.RemoteAddr())
	}))
}
