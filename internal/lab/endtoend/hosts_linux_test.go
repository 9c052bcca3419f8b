package endtoend

import (
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations the hosts have routes, guests and programs that were not set up with carom in mind.
var hostSituations = []situation{
	{
		// The cable of another interface with a service's address is pulled.
		name: "second-link-down", hosts: 2, warns: []string{"address-gone", "path-broken", "lost", "some of a peer's addresses"},
		arrange: func(s *site) {
			s.host(1).shell("ip link add eth1 type veth peer name cable; ip link set eth1 up; ip link set cable up; ip addr add 10.0.0.1/24 dev eth1")
			s.host(1).config["services"] = "[{name: web, port: 80}, {name: private, port: 81, addrs: [10.0.0.1], check: /bin/true}]"
		},
		play: func(s *site) {
			holdConnections(s)
			s.host(1).shell("ip link set cable down")
			if !s.control {
				s.host(1).awaitLog("address-gone")
			}
			s.exchangeOnAll()
			holdConnections(s)
		},
	},
	{
		// The gateway drops direct replies, and a filter on h1 drops the relayed ones, which it knows by their TTL.
		name: "replies-filtered", warns: []string{logtest.Redispatches}, services: webOnBoth,
		arrange: func(s *site) {
			s.host(1).shell(`tc qdisc add dev eth0 clsact; tc filter add dev eth0 egress pref 200 protocol ip u32 \
				match ip dst 203.0.113.10 match u8 63 0xff at 8 action mirred egress redirect dev lo`)
			s.dropAtGateway("ip", "198.51.100.1")
		},
		play: func(s *site) {
			stallAndResume(s, clientTimeout, s.host(1).machine, "tc filter del dev eth0 egress pref 200")
		},
	},
	{
		// The peers' replies arrive with a hop limit that a filter on the way takes for forged. No client retransmits
		// its SYN.
		name: "replies-lost-ipv6", warns: []string{logtest.Redispatches}, services: webOnBoth,
		arrange: func(s *site) {
			s.host(1).frontend = s.host(1).Addr6()
			require.NoError(s.t, s.host(1).SetSysctl("net.ipv6.conf.eth0.hop_limit", "128"))
			s.gateway.shell("nft 'table ip6 lose { chain forward { type filter hook forward priority 0; tcp sport 80 ip6 hoplimit < 100 drop; }; }'")
		},
		play: func(s *site) { stallAndResume(s, 900*time.Millisecond, s.gateway, "nft delete table ip6 lose") },
	},
	{name: "connmark-uplink", hosts: 2, arrange: routeByPolicy("fwmark 7", connectionMark, "tunnel"), play: dialFromFarAndNear},
	{name: "connmark-uplink-relayed", hosts: 2, arrange: routeByPolicy("fwmark 7", connectionMark, "tunnel-and-back"), play: dialFromFarAndNear},
	{name: "mark-uplink", hosts: 2, arrange: routeByPolicy("fwmark 0x100/0xf00", "tcp sport 80 meta mark set 0x100", "tunnel-and-back"), play: dialFromFarAndNear},
	{name: "port-uplink", hosts: 2, arrange: routeByPolicy("ipproto tcp sport 80", "", "tunnel-and-back"), play: dialFromFarAndNear},
	{
		// A guest on h2's bridge dials h1. Its frames pass h2, which must serve none.
		name: "bridge-guest", services: webRoundRobin,
		arrange: func(s *site) {
			s.host(2).config["weight"] = "0"
			s.client = s.addGuest(s.host(2))
		},
		play: func(s *site) {
			holdConnections(s)
			require.Zero(s.t, s.countHeld()["h2"])
			s.host(2).shell("ip link set eth0 address 02:00:00:00:00:22") // as when a bridge gets another port
			s.client.shell("ip neigh flush all")
			s.dialMany(s.host(2), 12, s.hold)
		},
	},
	{
		// The firewall's file begins with "flush ruleset". The routers are busy, so the repair comes late.
		name: "firewall-reload", hosts: 2, warns: []string{"was recreated", logtest.Late},
		arrange: func(s *site) { s.filterFamily("inet", "drop", stateful, routerPorts, "tcp dport 80 accept") },
		play: func(s *site) {
			signalRouters := func(signal unix.Signal) {
				for _, h := range s.hosts {
					h.signalRouter(signal)
				}
			}
			holdConnections(s)
			signalRouters(unix.SIGSTOP)
			s.shellOnAll(`nft "flush ruleset; $(nft list table inet filter)"`)
			time.AfterFunc(300*time.Millisecond, func() { signalRouters(unix.SIGCONT) })
			s.exchangeOnAll()
			s.awaitRedirect(s.host(1))
		},
	},
	{
		// A traffic shaper clears h2's interface, and then adds an ingress qdisc.
		name: "ingress-shaper", warns: []string{logtest.Outage}, hosts: 2, only: userspace, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(2).shell("tc qdisc add dev eth0 root htb")
		},
		play: func(s *site) {
			h1, h2 := s.host(1), s.host(2)
			s.awaitLine(h1, "doctor", "h2", "no ingress qdisc can be added")
			holdConnections(s)
			h2.shell("tc qdisc del dev eth0 clsact || true; sleep .5; tc qdisc add dev eth0 ingress")
			if !s.control {
				h1.awaitLine("doctor", "h2", "eth0 has an ingress qdisc")
				h2.requireOneWarning("eth0 has an ingress qdisc")
				out, _ := h2.carom("check")
				require.Contains(s.t, out, "eth0 has an ingress qdisc")
			}
			require.Zero(s.t, s.dialAtOnce(h1, 12)+s.dialAtOnce(h2, 12))
			h2.shell("tc qdisc del dev eth0 ingress")
			s.awaitRedirect(h1)
		},
	},
	{
		// The firewall of h1's bridge must see both directions of its guest's connections. Other clients keep their path.
		name: "host-bridge", hosts: 2, services: webRoundRobin,
		arrange: func(s *site) {
			s.client = s.addGuest(s.host(1))
			s.host(1).shell("nft 'table inet filter { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }'")
		},
		play: func(s *site) {
			holdConnections(s)
			s.dialMany(s.host(2), 12, s.hold)
			if h1 := s.host(1); !s.control {
				require.Equal(s.t, "link", h1.readStatus().Paths["h2"][0].Mode)
			}
		},
	},
	{
		// h2 replies to ARP and probes, but drops all new IP packets, as with a full connection tracking table. The
		// interfaces have a small MTU.
		name: "doctor-blames-bystander", warns: []string{logtest.Outage, "operation not permitted"}, only: userspace,
		arrange: func(s *site) { s.shellOnAll("ip link set eth0 mtu 1280") },
		play: func(s *site) {
			s.awaitRedirect(s.host(1))
			s.host(2).shell(`nft 'table ip deaf { chain in { type filter hook input priority 0; policy drop; }
				chain out { type filter hook output priority 0; policy drop; oifname "carom0" accept; }; }'`)
			if s.control {
				return
			}
			s.host(1).awaitLine("status", "h2", "down") // It would be unreachable before that, if it did not reply to probes.
			await(s.t, "both hosts know what h2 does", func() (string, bool) {
				out, _ := s.host(1).carom("doctor")
				require.NotRegexp(s.t, "h3: it does not respond|carom forget|packets are lost", out)
				return out, strings.Contains(out, "h2 is on, but drops packets of h1") && strings.Contains(out, "likewise from h3 to h2")
			})
			s.host(2).shell("nft delete table ip deaf")
		},
	},
	{
		// h2 tracks no new connection, as with a full table. A rule stands in, since all namespaces share the table's limit.
		name: "conntrack-full", warns: []string{logtest.Outage, logtest.Redispatches, logtest.Blocked, logtest.ServerDown, "operation not permitted"},
		services: webRoundRobin,
		arrange: func(s *site) {
			s.filterFamily("inet", "drop", stateful, routerPorts, "tcp dport 80 accept")
		},
		play: func(s *site) {
			holdConnections(s)
			s.host(2).shell(`nft 'table inet full { chain in { type filter hook prerouting priority -199; ct state new drop; }
				chain out { type filter hook output priority -199; ct state new drop; }; }'`)
			for range 4 {
				s.dialAtOnce(s.host(1), 12)
			}
			s.awaitRedirect(s.host(1))
			s.exchangeOnAll()
			s.host(2).shell("nft delete table inet full")
		},
	},
	{
		// h1 has its IPv6 address before DHCP has given it a route for IPv4.
		name: "boot-ipv6-first", hosts: 2, only: userspace, manual: true,
		play: func(s *site) {
			h1 := s.host(1)
			s.configureAll("peers", "[198.51.100.1, 198.51.100.2]")
			delete(h1.config, "addr")
			h1.shell("ip route del default")
			early := h1.spawnRouter()
			require.False(s.t, early.awaitStart(s.t))
			require.Contains(s.t, early.Output(), "no peer is known in that family")
			h1.shell("ip route add default via 198.51.100.254")
			s.startRouters()
			holdConnections(s)
		},
	},
	{
		// The hosts have both families, and their peers only IPv6. A reload keeps the address, though no name resolves.
		name: "found-ipv6", warns: []string{"name-unresolved", logtest.Outage}, hosts: 2, only: userspace,
		arrange: func(s *site) {
			s.configureAll("peers", `["2001:db8:1::1", "2001:db8:1::2"]`)
			s.configureAll("addr", "eth0")
			s.host(1).frontend = s.host(1).Addr6()
		},
		play: func(s *site) {
			holdConnections(s)
			if h1 := s.host(1); !s.control {
				h1.config["peers"] = "[peers.invalid]"
				h1.writeConfig()
				require.NoError(s.t, h1.router.Cmd.Process.Signal(unix.SIGHUP))
				s.awaitLog("name-unresolved")
			}
		},
	},
}

// stallAndResume requires that few clients fail while a machine drops the replies of all peers, and that
// h1 redirects again after a cure there. Clients wait for their handshakes as long as their patience.
func stallAndResume(s *site, patience time.Duration, culprit machine, cure string) {
	h1 := s.host(1)
	countFailures := func(gap time.Duration, goesOn func(dialled int) bool) int {
		const redirected = `carom_flows_decided_total{outcome="redirected",service="web"}`
		earlier := h1.readMetric(redirected)
		var failed atomic.Int32
		var clients sync.WaitGroup
		for i := 0; goesOn(i); i++ {
			clients.Go(func() {
				if c, err := s.client.dialWithin(patience, h1.frontend); err == nil {
					c.Close()
				} else {
					failed.Add(1)
				}
			})
			time.Sleep(gap)
		}
		clients.Wait()
		return min(int(failed.Load()), h1.readMetric(redirected)-earlier) // on a busy machine, local clients lose patience too
	}
	if s.control {
		s.dialAtOnce(h1, 6)
		return
	}
	before := countFailures(time.Second/5, func(n int) bool {
		log := h1.router.Output()
		return n < 300 && !strings.Contains(log, "peer=all") && strings.Count(log, "path-stalled") < 2
	})
	h1.awaitLine("doctor", "h2", "do not complete their handshakes")
	after := countFailures(5*time.Millisecond, func(n int) bool { return n < 200 })
	s.t.Logf("%d clients failed before the verdict, and %d of 200 after it", before, after)
	require.LessOrEqual(s.t, before, 10)
	require.LessOrEqual(s.t, after, 2)
	culprit.shell(cure)
	await(s.t, "trials pass", func() (string, bool) { return "", s.dialAtOnce(h1, 50) > 1 })
}

const connectionMark = "ct mark 7 meta mark set ct mark"

// addUplink gives the hosts default routes on a private network that leads nowhere. Only packets that match a routing
// rule find the public gateway. marking is a rule for the output chain.
func (s *site) addUplink(rule, marking string) {
	s.addPrivateNetwork()
	s.configureAll("addr", "10.0.0.@")
	s.shellOnAll(`ip route replace default via 10.0.0.254; ip -6 route replace default via fe80::254 dev eth1
		ip route add 198.51.100.0/24 dev eth0 table 7; ip route add default via 198.51.100.254 table 7
		ip route add 2001:db8:1::/64 dev eth0 table 7; ip route add default via 2001:db8:1::254 table 7
		for family in -4 -6; do ip $family rule add ` + rule + ` table 7; done
		nft 'table inet uplink {
			chain in { type filter hook prerouting priority mangle; iifname eth0 ct state new ct mark set 7; }
			chain out { type route hook output priority mangle; ` + marking + `; }; }'`)
}

func routeByPolicy(rule, marking, path string) func(*site) {
	return func(s *site) {
		s.addUplink(rule, marking)
		s.configureAll("services", webOnBoth)
		s.configureAll("path", path)
	}
}

// dialFromFarAndNear holds connections of both families, and then those of a neighbour, whom the gateway cannot reach.
func dialFromFarAndNear(s *site) {
	h1 := s.host(1)
	for _, h1.frontend = range []netip.Addr{h1.Addr6(), h1.Addr4()} {
		s.dialMany(h1, 12, s.hold)
	}
	s.client = s.addNeighbour()
	s.gateway.shell("ip route add blackhole 198.51.100.200")
	s.dialMany(h1, 12, s.hold)
}

// addGuest makes a host's eth0 a bridge with br_netfilter, as on Proxmox, and returns a guest on that bridge.
func (s *site) addGuest(h *host) machine {
	guest := addMachine(s.t, s.lab, h.fillIn("guest@"), port(h.fillIn("guests@"), h.fillIn("198.51.100.10@/24"), h.fillIn("2001:db8:1::10@/64")))
	require.NoError(s.t, s.lab.AddPort(h.Host, 2, port(h.fillIn("guests@"))))
	h.shell(h.fillIn(`ip link set eth0 down; ip addr flush dev eth0; ip link set eth0 name uplink
		ip link add eth0 address ` + h.MAC(s.t).String() + ` up type bridge nf_call_iptables 1 nf_call_ip6tables 1 mcast_snooping 0
		for port in uplink eth2; do ip link set $port master eth0 up; done
		ip addr add 198.51.100.@/24 brd + dev eth0; ip addr add 2001:db8:1::@/64 dev eth0 nodad
		ip route add default via 198.51.100.254; ip route add default via 2001:db8:1::254`))
	return guest
}
