package endtoend

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In these situations an attacker sends packets that the kernel would ignore. Each attack runs over IPv4 and IPv6.
var hostileSituations = []situation{
	{name: "blind-segments", noNAT: true, arrange: balanceBothFamilies, play: forgeSegments},
	{
		// The hosts reply to each SYN, also on the ports of an open connection.
		name: "blind-segments-synproxy", noNAT: true, play: forgeSegments,
		arrange: func(s *site) {
			balanceBothFamilies(s)
			s.shellOnAll(`nft 'table inet proxy {
				chain early { type filter hook prerouting priority raw; tcp dport 80 tcp flags syn notrack; }
				chain in { type filter hook input priority filter
					tcp dport 80 ct state invalid,untracked synproxy mss 1400 wscale 7 timestamp sack-perm
					ct state invalid drop; }; }'
				echo 0 >/proc/sys/net/netfilter/nf_conntrack_tcp_loose`)
			// Many kernels' proxies drop an IPv6 SYN whose checksum no card has verified; see package steer. A veth
			// vouches for a checksum only while its other end offloads it.
			require.True(s.t, s.proxyAnswersIPv6(waitLimit))
			s.gateway.completeChecksums("eth0")
			if !s.proxyAnswersIPv6(3 * time.Second) {
				s.t.Log("this kernel's SYN proxy fails for IPv6 without carom, too, so IPv6 bypasses it")
				s.shellOnAll("for chain in early in; do nft insert rule inet proxy $chain meta nfproto ipv6 accept; done")
			}
		},
	},
	{
		// The hosts' firewalls reset invalid segments, with the numbers that the attacker has chosen.
		name: "blind-segments-rejected", noNAT: true, play: forgeSegments,
		arrange: func(s *site) {
			balanceBothFamilies(s)
			s.configureAll("path", "tunnel-and-back")
			s.filterFamily("inet", "accept", "tcp dport 80 ct state invalid reject with tcp reset")
		},
	},
	{
		// The hosts forward packets, as all do that run containers.
		name: "forged-replies", noNAT: true, play: forgeReplies,
		arrange: func(s *site) {
			balanceBothFamilies(s)
			s.shellOnAll("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv4/conf/all/accept_local ipv6/conf/all/forwarding")
			s.client.shell("echo 4096 8191 >/proc/sys/net/ipv4/ip_local_port_range") // the ports of probes
		},
	},
	{
		name: "forged-syns-move-no-client", noNAT: true, warns: []string{"quic-unlisted"}, play: forgeForBoundClients,
		services: "[{name: web, port: 80, policy: rr, persistence: 5m, " + bothFamilies + "}]",
		arrange:  (*site).addClients,
	},
	{
		name: "stray-fragments", noNAT: true, play: sendStrayFragments,
		arrange: func(s *site) {
			s.configureAll("services", "[{name: game, protocol: udp, port: 80, policy: rr, "+bothFamilies+"}]")
			s.configureAll("path", "tunnel")
			s.shellOnAll("cd /proc/sys/net; echo 1 | tee ipv4/ipfrag_time ipv6/ip6frag_time") // or the kernel's own queue fills up
			s.host(1).startServer("other", ":500")
		},
	},
	{name: "fragment-changes-interface", warns: []string{"table-filling", logtest.ServerDown}, hosts: 2, noNAT: true, manual: true, heavy: true, arrange: trustPrivateInterface("eth0"), play: sneakFragments},
	{name: "fragment-for-loopback-address", warns: []string{"table-filling", logtest.ServerDown, "some of a peer's addresses"}, hosts: 2, noNAT: true, manual: true, heavy: true, arrange: trustPrivateInterface("lo"), play: sneakFragments},
	{
		// h1's server is down, and four peers drop the client's packets. h1's server starts when all have had the SYN.
		name: "fifth-try", warns: []string{logtest.ServerDown}, hosts: 5, noNAT: true, manual: true, play: tryFifthHost,
		arrange: func(s *site) {
			s.host(1).listen = ""
			for _, h := range s.hosts[1:] {
				h.shell("nft 'table ip ban { chain in { type filter hook input priority filter; ip saddr 192.168.1.10 counter drop; }; }'")
			}
		},
	},
}

const bothFamilies = `addrs: [198.51.100.@, "2001:db8:1::@"]`

func balanceBothFamilies(s *site) {
	s.configureAll("services", "[{name: web, port: 80, policy: rr, "+bothFamilies+"}]")
	s.configureAll("timeouts", "{closed: 1s}") // so that an entry that was ended is soon gone
}

// proxyAnswersIPv6 reports whether h1's SYN proxy replies to the gateway's SYN over IPv6. Call it before routers and
// servers run.
func (s *site) proxyAnswersIPv6(within time.Duration) bool {
	c, err := s.gateway.dialWithin(within, s.host(1).Addr6())
	if err == nil {
		c.Close()
	}
	return !os.IsTimeout(err) // Since no server listens, a reset may follow the proxy's SYN-ACK.
}

// holdInBothFamilies holds connections to each address of h1, and waits until their serving hosts have confirmed them.
func (s *site) holdInBothFamilies() {
	h1 := s.host(1)
	for _, h1.frontend = range h1.Addrs() {
		s.dialMany(h1, 9, s.hold)
	}
	if !s.control {
		h1.awaitAbsence("flows", "unconfirmed")
	}
}

func (c *connection) ends() (client, frontend netip.AddrPort) {
	return netip.MustParseAddrPort(c.LocalAddr().String()), netip.MustParseAddrPort(c.RemoteAddr().String())
}

// outlastEndedEntries keeps the held connections idle until an entry that an attack has ended would be gone, or would
// be reported gone. It also floods the queues of entries that may be evicted.
func (s *site) outlastEndedEntries() {
	if s.control {
		return
	}
	h1 := s.host(1)
	h1.frontend = h1.Addr4()
	require.NoError(s.t, s.flood(9000, func(i int) []byte { return forgePacket(header.ProtoTCP, forgeSource(i), h1) }))
	time.Sleep(6 * time.Second)
}

// guessWrongly returns a sequence number that is far from that of a connection's client.
func (s *site) guessWrongly(c *connection, dice *rand.Rand) uint32 {
	seq, err := lab.WrongSeq(c.Conn.(*net.TCPConn), dice)
	require.NoError(s.t, err)
	return seq
}

// forgeSegments sends segments in the name of open connections. It knows their ports, but no sequence number.
func forgeSegments(s *site) {
	const syn, ack, fin, rst, none = dprtest.SYN, dprtest.ACK, dprtest.FIN, dprtest.RST, 0
	s.holdInBothFamilies()
	dice := rand.New(rand.NewPCG(1, 2))
	for _, order := range [][]dprtest.Flags{
		{rst, syn, syn, ack, fin | ack, rst}, {fin | ack, syn, syn, syn, ack, rst | ack}, {syn, ack, ack, rst, syn, rst},
		{syn, ack, none, fin, syn, none}, {syn, rst},
	} {
		var isns []uint32
		for _, c := range s.held {
			isns = append(isns, s.guessWrongly(c, dice))
		}
		for _, flags := range order {
			for i, c := range s.held {
				o := dprtest.Options{Flags: flags, Seq: isns[i] + 1, Ack: dice.Uint32()}
				if flags == syn {
					o.Seq = isns[i]
				}
				client, frontend := c.ends()
				require.NoError(s.t, s.nat.Send(dprtest.TCP(client, frontend, o)))
			}
			time.Sleep(50 * time.Millisecond) // the hosts reply meanwhile
		}
	}
	s.outlastEndedEntries()
}

// forgeReplies lets a machine on the hosts' network send each host what looks like its own server's replies: a SYN-ACK,
// which begins another connection on the same ports, and the resets that end it.
func forgeReplies(s *site) {
	s.holdInBothFamilies()
	for _, c := range s.held {
		client, _ := c.ends()
		server := s.hosts[slices.IndexFunc(s.hosts, func(h *host) bool { return h.Name() == c.server })]
		own := map[bool]netip.Addr{false: server.Addr4(), true: server.Addr6()}[client.Addr().Is6()]
		for _, o := range []dprtest.Options{
			{Flags: dprtest.SYN | dprtest.ACK, Seq: 1000, Ack: 2000}, {Flags: dprtest.ACK, Seq: 1001, Ack: 2000},
			{Flags: dprtest.RST | dprtest.ACK, Seq: 1001, Ack: 2000},
		} {
			s.gateway.sendFrames(server, dprtest.TCP(netip.AddrPortFrom(own, 80), c.seen, o))
		}
		_, frontend := c.ends()
		require.NoError(s.t, s.nat.Send(dprtest.TCP(client, frontend, dprtest.Options{Flags: dprtest.RST, Seq: 2000})))
	}
	s.outlastEndedEntries()
}

// sendFrames sends packets from eth0 to the MAC address of a host's eth0, whatever their addresses are.
func (m machine) sendFrames(to *host, packets ...[]byte) {
	m.t.Helper()
	mac, link := to.MAC(m.t), m.Link(m.t, "eth0").Attrs()
	require.NoError(m.t, m.Do(func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		for _, p := range packets {
			etherType := map[uint8][]byte{4: {0x08, 0x00}, 6: {0x86, 0xdd}}[p[0]>>4]
			if err := unix.Sendto(fd, slices.Concat(mac, link.HardwareAddr, etherType, p), 0, &unix.SockaddrLinklayer{Ifindex: link.Index}); err != nil {
				return err
			}
		}
		return nil
	}))
}

// forgeNewClients sends h1 SYNs from addresses that do not exist, in both families. A blind ACK follows half of them.
func (s *site) forgeNewClients() {
	const forged = 200
	h1 := s.host(1)
	s.gateway.shell("ip route add blackhole 2001:db8:f::/48")
	dice := rand.New(rand.NewPCG(1, 2))
	for i := range forged {
		source6 := netip.MustParseAddrPort(fmt.Sprintf("[2001:db8:f:%x::1]:1024", i))
		for from, to := range map[netip.AddrPort]netip.Addr{forgeSource(i): h1.Addr4(), source6: h1.Addr6()} {
			frontend := netip.AddrPortFrom(to, 80)
			isn := dice.Uint32()
			require.NoError(s.t, s.nat.Send(dprtest.TCP(from, frontend, dprtest.Options{Flags: dprtest.SYN, Seq: isn})))
			time.Sleep(2 * time.Millisecond) // A host replies meanwhile.
			if i%2 == 0 {
				blind := dprtest.Options{Flags: dprtest.ACK, Seq: isn + 1, Ack: dice.Uint32()}
				require.NoError(s.t, s.nat.Send(dprtest.TCP(from, frontend, blind)))
			}
		}
	}
}

// watchDirectReplies returns a function that counts the SYN-ACKs which have reached the gateway since, but not from h1.
func (s *site) watchDirectReplies() (count func() int) {
	s.gateway.shell(fmt.Sprintf(`nft 'table inet direct { chain in { type filter hook prerouting priority filter
		ether saddr != %v tcp sport 80 tcp flags syn counter; }; }'`, s.host(1).MAC(s.t)))
	return func() int { return s.gateway.readCounter("table inet direct") }
}

// readCounter returns the packets of the first counter in an object of nftables, such as "table inet filter".
func (m machine) readCounter(object string) int {
	m.t.Helper()
	packets, err := strconv.Atoi(mustMatch(m.t, `packets (\d+)`, m.shell("nft list "+object))[1])
	require.NoError(m.t, err)
	return packets
}

// forgeForBoundClients binds real clients, which needs no relay, and then tries that with forged ones. It also forges
// SYNs in the name of the bound clients: some that no server replies to, and ordinary ones while the clients' host
// drains. No client may move, and no forged one may take room.
func forgeForBoundClients(s *site) {
	h1 := s.host(1)
	s.awaitChoice("web")
	var victims []*connection
	findServers := func(entry *host) (servers []string) {
		victims, servers = s.dialAsAll(kindsAt(entry)[:2], 80)
		for _, c := range victims {
			c.Close()
		}
		return servers
	}
	dice := rand.New(rand.NewPCG(1, 2))
	forge := func(port uint16, o dprtest.Options) {
		o.Flags = dprtest.SYN
		o.Seq = dice.Uint32()
		for range 3 {
			for _, c := range victims {
				client, frontend := c.ends()
				require.NoError(s.t, s.nat.Send(dprtest.TCP(netip.AddrPortFrom(client.Addr(), port), frontend, o)))
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	countDirectReplies := s.watchDirectReplies()
	want := findServers(h1)
	if !s.control {
		redirected := len(want) - countEach(want)["h1"]
		repeated := h1.readMetric("carom_connections_relayed_total") // on a busy machine
		require.GreaterOrEqual(s.t, countDirectReplies(), redirected-repeated, "a new client's first connection is relayed")
		require.Less(s.t, repeated, redirected/2)
	}
	s.awaitBindings(len(want))
	s.forgeNewClients()
	forge(2000, dprtest.Options{Checksum: dprtest.ChecksumWrong})
	forge(2001, dprtest.Options{TCPOptions: append([]byte{19, 18}, make([]byte, 16)...)}) // a signature (RFC 2385) that no server expects
	if !s.control {
		require.Subset(s.t, want, []string{"h1", "h2", "h3"})
		h1.mustCarom("drain", "h2", "--force")
		h1.awaitLine("status", "h2", "drain")
		time.Sleep(3 * time.Second) // until then it may be a restart, for which clients wait
		forge(2002, dprtest.Options{})
		h1.mustCarom("undrain", "h2")
		s.startRouters()
		s.awaitChoice("web")
		require.Empty(s.t, h1.readStatus().listExcluded(eligibility.NoHandshake))
	}
	s.awaitBindings(len(want))
	for n := range s.hosts {
		require.Equal(s.t, want, findServers(s.lookUp(n)))
	}
}

// sendStrayFragments sends datagrams in fragments, in order and reversed, to the service and to another port. Between
// any two fragments a stranger sends forty that belong to no datagram.
func sendStrayFragments(s *site) {
	h1, id := s.host(1), uint16(0)
	fragment := func(from, to netip.AddrPort) [][]byte {
		id++
		mtu := map[bool]int{false: 1500, true: 1280}[to.Addr().Is6()] // the router splits IPv4's fragments again for the tunnel
		fragments := dprtest.Fragment(dprtest.UDP(from, to, dprtest.Options{ID: id, Payload: fmt.Appendf(make([]byte, 2000), "%d", id)}), mtu)
		require.Len(s.t, fragments, 2)
		return fragments
	}
	stranger := map[bool]netip.AddrPort{false: netip.MustParseAddrPort("203.0.113.66:9"), true: netip.MustParseAddrPort("[2001:db8:2::66]:9")}
	ask := func(to netip.AddrPort, isReversed bool) (server string) {
		c := s.client.DialForTest(s.t, "udp", to.String())
		defer c.Close()
		own := fragment(netip.MustParseAddrPort(c.LocalAddr().String()), to)
		if isReversed {
			slices.Reverse(own)
		}
		for _, next := range own {
			var strays [][]byte
			for range 40 {
				strays = append(strays, fragment(stranger[to.Addr().Is6()], to)[1])
			}
			require.NoError(s.t, s.nat.Send(append(strays, next)...))
		}
		reply := make([]byte, 3000)
		_ = c.SetDeadline(time.Now().Add(clientTimeout))
		n, err := c.Read(reply)
		require.NoError(s.t, err, "to %v, reversed: %v", to, isReversed)
		time.Sleep(50 * time.Millisecond) // the kernel's own queue has room for only so many
		return strings.Fields(string(reply[:n]))[0]
	}
	s.awaitChoice("game")
	for _, to := range h1.Addrs() {
		for _, isReversed := range []bool{false, true} {
			require.Equal(s.t, "other", ask(netip.AddrPortFrom(to, 500), isReversed))
			await(s.t, "a peer replies", func() (string, bool) {
				var servers []string
				for range 4 {
					servers = append(servers, ask(netip.AddrPortFrom(to, 80), isReversed))
				}
				return fmt.Sprint(servers), s.control || slices.Contains(servers, "h2")
			})
		}
	}
}

// trustPrivateInterface lets the hosts accept all on eth1, which is the routers' first interface, and on eth0 only port
// 80. The public frontend is on one of eth0 and lo. For one on lo, the routers take eth1 for the clients' interface.
func trustPrivateInterface(frontendOn string) func(*site) {
	return func(s *site) {
		s.addPrivateNetwork()
		s.configureAll("addr", "10.0.0.@")
		public := bothFamilies
		if frontendOn == "lo" {
			public = `addrs: [192.0.2.@, "2001:db8:9::@"]`
			s.shellOnAll(`ip addr add 192.0.2.@/32 dev lo; ip addr add 2001:db8:9::@/128 dev lo
				ip route del default; ip route add 192.168.1.0/24 via 198.51.100.254
				ip -6 route del default; ip route add 2001:db8:3::/64 via 2001:db8:1::254`)
			s.gateway.shell("for n in 1 2; do ip route add 192.0.2.$n via 198.51.100.$n; ip route add 2001:db8:9::$n via 2001:db8:1::$n; done")
			s.configureAll("interfaces", "[eth1, eth0]")
			s.listenAt("192.0.2.@:80")
		}
		s.configureAll("services", "[{name: db, port: 5432, addrs: [10.0.0.@]}, {name: game, protocol: udp, port: 80, policy: rr, "+public+"}]")
		s.shellOnAll("echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter")
		s.filterFamily("inet", "drop", "ct state established,related accept", "iifname { lo, eth1 } accept", "meta l4proto ipv6-icmp accept", "udp dport 80 accept")
	}
}

// sneakFragments sends a datagram to a closed port in two fragments, the last one first. Between them come more first
// fragments for the service than any table of recent packets holds. The port must stay closed.
func sneakFragments(s *site) {
	h1 := s.host(1)
	closed := h1.ListenPacketForTest(s.t, "udp", ":22")
	frontends := h1.Addrs()
	if h1.config["interfaces"] != "" {
		frontends = []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8:9::1")}
	}
	s.launchRouters()
	h1.frontend = frontends[0]
	await(s.t, "the service's datagrams pass the router", func() (string, bool) {
		if s.dialOnce("udp", h1).isRedirected() || s.control {
			return "", true
		}
		flows, _ := h1.carom("flows")
		return flows, h1.config["interfaces"] != "" && strings.Contains(flows, "game")
	})
	for i, client := range s.client.Addrs() {
		fragment := func(from, to, id uint16) [][]byte {
			datagram := dprtest.UDP(netip.AddrPortFrom(client, from), netip.AddrPortFrom(frontends[i], to), dprtest.Options{ID: id, Payload: make([]byte, 100)})
			return dprtest.Fragment(datagram, len(datagram)-20)
		}
		junk := make([][]byte, 40_000)
		for n := range junk {
			junk[n] = fragment(10_000+uint16(n), 80, 7)[0]
			if client.Is6() {
				copy(junk[n][44:48], junk[0][44:48]) // one identification, so that the kernel has room for them
			}
		}
		for id, between := range [][][]byte{nil, junk} {
			sneaking := fragment(9000+uint16(id), 22, 100+uint16(id))
			s.gateway.sendFrames(h1, slices.Concat(sneaking[1:], between)...)
			for range 8 { // the router's queue may be full
				time.Sleep(40 * time.Millisecond)
				s.gateway.sendFrames(h1, sneaking[0])
			}
		}
	}
	_ = closed.SetDeadline(time.Now().Add(2 * evaluationTime))
	_, from, err := closed.ReadFrom(make([]byte, 1500))
	require.ErrorIs(s.t, err, os.ErrDeadlineExceeded, "a datagram from %v has passed the firewall", from)
}

func tryFifthHost(s *site) {
	h1 := s.host(1)
	if s.control {
		h1.startServer(h1.Name(), ":80")
		s.dialMany(h1, 1, s.hold)
		return
	}
	s.launchRouters()
	await(s.t, "h1 can redirect to four peers", func() (string, bool) {
		out, _ := h1.carom("status")
		peersUp := len(regexp.MustCompile(`(?m)^h[2-5] +up `).FindAllString(out, -1))
		return out, peersUp == 4 && !strings.Contains(out, redirectsNone) && strings.Contains(out, "h1 gets no new connections")
	})
	s.awaitNoNewHost()
	b := s.newBurst()
	b.dial(h1, h1.frontend, 1)
	await(s.t, "all peers have had the SYN", func() (string, bool) {
		return "", !slices.ContainsFunc(s.hosts[1:], func(h *host) bool { return strings.Contains(h.shell("nft list table ip ban"), "packets 0 ") })
	})
	h1.startServer(h1.Name(), ":80")
	require.NoError(s.t, s.hold(b.take(1)[0]))
}
