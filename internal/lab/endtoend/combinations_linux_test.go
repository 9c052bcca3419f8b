package endtoend

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

var (
	combinations = flag.Uint64("combinations", 4, "how many random sets of factors TestCombinations tries")
	firstSeed    = flag.Uint64("seed", 1, "the seed of the first one")
)

// A combination is a site that factors are being added to.
type combination struct {
	*site
	is6 bool
	// causes are the words by which doctor names what the factors do that may prevent all redirects.
	causes *[]string
}

func (r combination) mayPrevent(cause string) { *r.causes = append(*r.causes, cause) }

// family returns the one of two texts that is for the family that clients dial.
func (r combination) family(v4, v6 string) string { return map[bool]string{false: v4, true: v6}[r.is6] }

// onAll runs a script on each host, with IP for nft's name of the family, and FRONTEND for the host's address.
func (r combination) onAll(hosts []*host, script string) {
	for _, h := range hosts {
		h.shell(strings.NewReplacer("IP", r.family("ip", "ip6"), "FRONTEND", h.frontend.String()).Replace(h.fillIn(script)))
	}
}

func (r combination) filter(hosts []*host, policy, rules string) {
	r.onAll(hosts, "nft 'table inet filter { chain input { type filter hook input priority filter; policy "+policy+"; "+rules+"; }; }'")
}

func (r combination) closePeers(hosts []*host, rules string) {
	r.filter(hosts, "accept", rules)
	r.mayPrevent("its firewall may drop or reject them")
}

// routeTo gives each host an address from another network on a device, to which the gateway has a route.
func (r combination) routeTo(device string) {
	for _, h := range r.hosts {
		next := h.frontend
		h.frontend = netip.MustParseAddr(h.fillIn(r.family("192.0.2.@", "2001:db8:9::@")))
		h.shell(fmt.Sprintf("ip addr add %v dev %s %s", h.frontend, device, r.family("", "nodad")))
		r.gateway.shell(fmt.Sprintf("ip route add %v via %v", h.frontend, next))
	}
	r.configureAll("interfaces", "[eth0]")
	r.configureAll("alias_prefixes", `[192.0.2.0/24, "2001:db8:9::/64"]`)
}

type factor struct {
	name string
	add  func(combination) // nil for the usual case
}

const (
	stateful    = "ct state established,related accept; ct state invalid drop; iifname lo accept; meta l4proto { icmp, ipv6-icmp } accept"
	routerPorts = "meta l4proto { tcp, udp } th dport { 6080, 6082 } accept"
	fromClients = "ip saddr { 203.0.113.0/24, 192.168.1.0/24 } drop; ip6 saddr 2001:db8:3::/64 drop"
)

// factors has the choices for each aspect of a site, in the order in which they are added.
var factors = [][]factor{
	{{"bpf", nil}, {"userspace", func(r combination) {
		for _, h := range r.hosts {
			h.useDatapath(userspace)
		}
	}}, {"mixed", func(r combination) { r.host(2).useDatapath(userspace) }}},
	{
		{"no-bridge", nil},
		{"bridges", func(r combination) {
			for _, h := range r.hosts {
				r.addGuest(h)
			}
		}},
		{"guest-of-entry-host", func(r combination) { r.client = r.addGuest(r.host(1)) }},
		{"guest-of-peer", func(r combination) { r.client = r.addGuest(r.host(2)) }},
	},
	{
		{"one-network", nil},
		{"private-network", func(r combination) {
			r.addPrivateNetwork()
			r.configureAll("addr", "10.0.0.@")
		}},
		{"address-on-lo", func(r combination) { r.routeTo("lo") }},
		{"floating-address", func(r combination) { r.routeTo("eth0") }},
		{"uplink-by-mark", func(r combination) { r.addUplink("fwmark 7", connectionMark) }},
		{"uplink-by-port", func(r combination) { r.addUplink("sport 80", "") }},
		{"asymmetric-routes", func(r combination) { routeAsymmetrically(r.site) }},
	},
	{{"loose", nil}, {"rp-filter", func(r combination) { r.shellOnAll("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter") }}},
	{
		{"open-network", nil},
		{"gateway-filters", func(r combination) { r.dropAtGateway(r.family("ip", "ip6"), r.host(1).frontend.String()) }},
		{"source-guard", func(r combination) {
			for _, h := range r.hosts {
				require.NoError(r.t, r.lab.DropSpoofed(h.Host))
			}
		}},
		{"no-tunnel", func(r combination) {
			r.shellOnAll("nft 'table netdev guard { chain out { type filter hook egress device eth0 priority 0; udp dport 6080 drop; }; }'")
			r.mayPrevent("the path is blocked")
		}},
		{"all-replies-filtered", func(r combination) {
			r.dropAtGateway(r.family("ip", "ip6"), r.host(1).frontend.String())
			r.gateway.shell("nft 'table inet lose { chain in { type filter hook prerouting priority 0; tcp sport 80 " + r.family("ip ttl", "ip6 hoplimit") + " < 64 drop; }; }'")
			r.mayPrevent("do not complete their handshakes")
		}},
		{"egress-filter", func(r combination) {
			r.shellOnAll(guardEgress)
			r.mayPrevent("hook egress")
		}},
	},
	{
		{"no-firewall", nil},
		{"firewall", func(r combination) {
			r.filter(r.hosts, "drop", stateful+"; "+routerPorts+"; tcp dport { 80, 8080 } accept")
		}},
		{"firewall-own-address", func(r combination) {
			r.filter(r.hosts, "drop", stateful+"; "+routerPorts+"; iifname eth0 IP daddr FRONTEND tcp dport { 80, 8080 } accept")
		}},
		{"one-peer-drops-clients", func(r combination) { r.closePeers(r.hosts[1:2], fromClients) }},
		{"one-peer-rejects", func(r combination) { r.closePeers(r.hosts[1:2], "tcp dport { 80, 8080 } reject") }},
		{"one-peer-resets", func(r combination) { r.filter(r.hosts[1:2], "accept", "tcp dport { 80, 8080 } reject with tcp reset") }},
		{"all-peers-drop-clients", func(r combination) { r.closePeers(r.hosts[1:], fromClients) }},
	},
	{{"no-nat", nil}, {"nat", func(r combination) {
		r.nat.shell("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }; }'")
	}}},
	{
		{"wildcard", nil},
		{"bound", func(r combination) {
			for _, h := range r.hosts {
				h.listen = netip.AddrPortFrom(h.frontend, 80).String()
			}
		}},
		{"container", func(r combination) { r.useContainers() }},
		{"redirect-port", func(r combination) {
			r.onAll(r.hosts, "nft 'table IP ports { chain in { type nat hook prerouting priority dstnat; tcp dport 80 redirect to :8080; }; }'")
			r.listenAt(":8080")
		}},
	},
}

// TestCombinations tries random sets of factors. Wherever the client is served without routers, it is with them.
// Wherever they then redirect nothing, "carom doctor" fails, and names for each peer a cause that is among the factors.
func TestCombinations(t *testing.T) {
	t.Parallel()
	lab.Require(t)
	logtest.Expect(t, logtest.Redispatches, logtest.Blocked, logtest.ServerDown, "server-ejected", "br_netfilter")
	var working, balanced atomic.Uint64
	t.Cleanup(func() {
		t.Logf("%d combinations, %d of them working, %d balanced", *combinations, working.Load(), balanced.Load())
		require.True(t, *combinations < 4 || balanced.Load() > 0, "nothing was redirected")
	})
	for seed := *firstSeed; seed < *firstSeed+*combinations; seed++ {
		rng := rand.New(rand.NewPCG(seed, 0))
		is6 := rng.IntN(2) == 0
		names := []string{fmt.Sprint(seed), map[bool]string{false: "IPv4", true: "IPv6"}[is6]}
		var chosen []factor
		for _, choices := range factors {
			c := choices[rng.IntN(len(choices))]
			names, chosen = append(names, c.name), append(chosen, c)
		}
		t.Run(strings.Join(names, ","), func(t *testing.T) {
			t.Parallel()
			s := prepare(t, is6, chosen)
			if !s.worksWithoutRouters() {
				t.Log("the client is not served without routers either")
				return
			}
			working.Add(1)
			if s.servesAll() {
				balanced.Add(1)
			}
		})
	}
}

func prepare(t *testing.T, is6 bool, chosen []factor) combination {
	r := combination{newSite(t, 3, bpf), is6, new([]string)}
	if is6 {
		dialByIPv6(r.site)
	}
	for _, c := range chosen {
		if c.add != nil {
			c.add(r)
		}
	}
	if last := chosen[len(chosen)-1].name; chosen[1].name != "no-bridge" && (last == "container" || last == "redirect-port") {
		r.mayPrevent("br_netfilter")
	}
	for _, h := range r.hosts {
		h.config["services"] = fmt.Sprintf(`[{name: web, port: 80, policy: rr, addrs: ["%v"]}]`, h.frontend)
		h.backend.startServer(h.Name(), h.listen)
	}
	return r
}

// worksWithoutRouters reports whether h1 serves the client while no router runs.
func (s *site) worksWithoutRouters() bool {
	c, err := s.client.dialWithin(4*time.Second, s.host(1).frontend)
	if err != nil {
		return false
	}
	require.NoError(s.t, c.Close())
	return s.dialAtOnce(s.host(1), 6) == 0 // a peer's NAT rule may catch what its guest sends to h1
}

// servesAll starts the routers, and requires that all connections work. It reports whether some were redirected.
func (r combination) servesAll() (balanced bool) {
	const rounds = 12 // of a second or so, for the routers to join and to find out what is wrong
	r.launchRouters()
	defer r.stopRouters(unix.SIGTERM)
	round := 0
	await(r.t, fmt.Sprintf("connections are redirected, or doctor names one of %q", *r.causes), func() (string, bool) {
		balanced = r.dialAtOnce(r.host(1), 12) > 0
		if round++; balanced || round < rounds {
			return "", balanced
		}
		output, status := r.host(1).carom("doctor", "--json")
		return output, status != 0 && r.explains(output, "h2") && r.explains(output, "h3")
	})
	return r.dialAtOnce(r.host(1), 12) > 0 || balanced
}

// explains reports whether doctor's findings name a true cause for which h1 redirects nothing to a peer: in one of the
// two hosts, or between them.
func (r combination) explains(findings, peer string) bool {
	for line := range strings.Lines(findings) {
		var f struct{ Host, Peer, Level, Text string }
		if json.Unmarshal([]byte(line), &f) != nil || f.Level != "bad" {
			continue
		}
		isAbout := f.Host == "h1" && f.Peer == peer || f.Peer == "" && (f.Host == "h1" || f.Host == peer)
		if isAbout && slices.ContainsFunc(*r.causes, func(cause string) bool { return strings.Contains(f.Text, cause) }) {
			return true
		}
	}
	return false
}
