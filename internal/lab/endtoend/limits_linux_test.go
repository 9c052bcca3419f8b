package endtoend

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In these situations a host with a table of flows could do worse than one without.
var limitSituations = []situation{
	{
		// h1 gets more short UDP sessions than its table holds, and then floods. Its router restarts in between.
		name: "sessions-crowd-table", noNAT: true, warns: []string{"table-filling"}, services: withGame,
		arrange: func(s *site) {
			s.addClients()
			s.useDefaultTables()
			if *fullSizeFor == 0 {
				s.host(1).config["max_flows"] = "2048"
				s.configureAll("timeouts", "{udp_new: 2s}")
			}
		},
		play: crowdWithSessions,
	},
	{
		// Clients dial a drained host at the same moment: first as many as its burst allows, and then more.
		name: "clients-rush", hosts: 2, warns: []string{"syn-limit"},
		arrange: func(s *site) { s.configureAll("syn_rate", "200") },
		play: func(s *site) {
			h1 := s.host(1)
			if s.control {
				require.Zero(s.t, s.dialAtOnce(h1, 90))
				return
			}
			s.awaitRedirect(h1)
			h1.drain()
			require.Equal(s.t, 90, s.dialAtOnce(h1, 90))
			require.NotContains(s.t, h1.router.Output(), "syn-limit")

			require.NoError(s.t, s.flood(1000, func(i int) []byte { return forgePacket(header.ProtoTCP, forgeSource(i), h1) }))
			s.awaitLog("syn-limit")
			require.Positive(s.t, h1.readMetric(`carom_capture_packets_total{outcome="limited-syn"}`))
		},
	},
	{
		// More clients dial h1 than its table holds, and the peers have room for them.
		name: "table-fills", warns: []string{"table-filling", "table-full"}, services: webRoundRobin,
		arrange: func(s *site) {
			s.host(1).config["max_flows"] = "256"
		},
		play: func(s *site) {
			holdConnections(s)
			redirected := s.countRedirects(s.host(1), 500, s.hold)
			s.exchangeOnAll()
			if !s.control {
				require.Greater(s.t, redirected, 100)
				require.Positive(s.t, s.host(1).readMetric("carom_flow_table_full_total"))
			}
		},
	},
	{
		// More forged datagrams reach h1 than its tables have room for.
		name: "udp-flood", services: webAndGame,
		warns: []string{"table-filling"},
		play: func(s *site) {
			require.NoError(s.t, s.flood(20_000, func(i int) []byte { return forgePacket(header.ProtoUDP, forgeSource(i), s.host(1)) }))
			holdConnections(s)
			if s.control {
				return
			}
			await(s.t, "the forged flows have left the counts", func() (string, bool) {
				flows := s.sumMetric(`carom_connections{service="game"}`)
				return fmt.Sprint(flows, " are left"), flows == 0
			})
		},
	},
	{
		// Forged SYNs reach h1, fewer than syn_rate, but more than its starved router can take.
		name: "syn-flood", hosts: 2, heavy: true,
		warns: []string{"table-filling"},
		play: func(s *site) {
			h1 := s.host(1)
			holdConnections(s)
			endFlood := s.floodStarvedHost(h1)
			if !s.control {
				s.awaitLog("router-behind")
				await(s.t, "the flood passes the router by", func() (string, bool) {
					// The router could reply to a fifth at most. Its TUN would not tell: that counts packets when
					// they are read.
					all, replies := h1.countPackets("eth0", "rx"), h1.countPackets("eth0", "tx")
					time.Sleep(500 * time.Millisecond)
					all, replies = h1.countPackets("eth0", "rx")-all, h1.countPackets("eth0", "tx")-replies
					return fmt.Sprint(replies, " of ", all, " packets got a reply"), all > 500 && replies > all*9/10
				})
			}
			s.countRedirects(h1, 20, (*connection).Close)
			endFlood()
			s.awaitRedirect(h1)
		},
	},
	{
		// Forged SYNs from all ports of the client reach h2. The client resets half of these connections, and
		// the others stay half-open. Then it dials h1, and h2 serves.
		name: "limits-squat", hosts: 2, noNAT: true,
		arrange: func(s *site) {
			s.useDefaultTables()
			s.serveOnlyAt(s.host(2))
			s.client.shell("nft 'table ip filter { chain input { type filter hook input priority filter; ip saddr 198.51.100.2 tcp dport & 1 == 0 drop; }; }'")
		},
		play: func(s *site) {
			require.NoError(s.t, s.flood(1<<16-1024, func(i int) []byte {
				return forgePacket(header.ProtoTCP, netip.AddrPortFrom(s.client.Addr4(), uint16(1024+i)), s.host(2))
			}))
			holdConnections(s)
		},
	},
	{
		// h2 has more direct connections than its table has room for.
		name: "limits-full", warns: []string{"table-filling", "table-full"}, hosts: 2,
		arrange: func(s *site) {
			s.configureAll("max_flows", "256")
			s.host(1).config["services"] = webRoundRobin
			s.host(2).config["services"] = "[{name: web, port: 80, policy: stay}]"
		},
		play: func(s *site) {
			holdConnections(s)
			// A connection from the port of a redirected one would need an entry, for another port.
			s.client.shell("echo 20000 29999 >/proc/sys/net/ipv4/ip_local_port_range")
			require.Zero(s.t, s.countRedirects(s.host(2), 300, s.hold))
			if !s.control {
				s.awaitLog("table is full")
				s.awaitLog("table-filling")
				s.host(1).awaitLine("doctor", "of 256 entries", "raise max_flows")
				isCounted := func() bool { return s.host(2).readMetric(`carom_capture_packets_total{outcome="table-full"}`) > 0 }
				if s.datapath == userspace { // it sees no handshake end, so for a second each connection makes room for the next
					await(s.t, "a connection finds no room", func() (string, bool) {
						time.Sleep(3 * time.Second) // a steady stream would displace each connection before it counts as open
						require.Zero(s.t, s.countRedirects(s.host(2), 10, s.hold))
						return "", isCounted()
					})
				}
				require.True(s.t, isCounted())
				s.host(1).awaitLine("status", "h2", "full")
			}
			require.Zero(s.t, s.countRedirects(s.host(1), 30, s.hold))
			s.exchangeOnAll()
			s.closeHeld(func(c *connection) bool { return c.entry == "h2" })
			s.awaitRedirect(s.host(1))
		},
	},
	{
		// h2 loses its second address, while clients dial that of h1.
		name: "limits-lost", warns: []string{"address-gone"}, hosts: 2,
		arrange: func(s *site) {
			s.shellOnAll("ip addr add 198.51.100.1@/24 dev eth0")
			s.configureAll("services", "[{name: web, port: 80, policy: rr, addrs: [198.51.100.@, 198.51.100.1@]}]")
			s.host(1).frontend = netip.MustParseAddr("198.51.100.11")
		},
		play: func(s *site) {
			holdConnections(s)
			s.closeHeld((*connection).isRedirected) // they need the address
			s.host(2).shell("ip addr del 198.51.100.12/24 dev eth0")
			s.awaitLine(s.host(1), "status", "h2", "198.51.100.11")
			require.Zero(s.t, s.countRedirects(s.host(1), 30, s.hold))
			s.host(1).frontend = s.host(1).Addr4()
			holdConnections(s)
		},
	},
	{
		// A proxy makes more short connections than it has ports. Those that it dials at four addresses all
		// end at one, where they stay in TIME_WAIT.
		name: "limits-proxy", hosts: 4, noNAT: true, heavy: true,
		arrange: func(s *site) {
			s.useDefaultTables()
			s.serveOnlyAt(s.host(2))
			require.NoError(s.t, s.client.SetSysctl("net.ipv4.ip_local_port_range", "1024 65535"))
		},
		play: actAsProxy,
	},
}

// serveOnlyAt makes the other hosts redirect all connections to one.
func (s *site) serveOnlyAt(h *host) {
	s.configureAll("weight", "0")
	delete(h.config, "weight")
}

func actAsProxy(s *site) {
	const workers = 20
	total := 120_000
	if s.control {
		total /= 10 // without routers, no two of them compete for a port
	} else if s.datapath == userspace {
		total = 70_000 // each costs more there, and this is still more than there are ports
	}
	for _, number := range []int{1, 3, 4} {
		s.awaitRedirect(s.host(number))
	}
	var atH2, otherPorts, slow atomic.Int64
	require.NoError(s.t, lab.InParallel(workers, func(int) error {
		// Entry hosts that fall behind serve some connections themselves, which must be made up for.
		needsMore := func() bool { return !s.control && atH2.Load() <= 1<<16 }
		for i := 0; i < total/workers || i < 2*total/workers && needsMore(); i++ {
			began := time.Now()
			c, err := s.dial(s.hosts[i%len(s.hosts)])
			if err == nil {
				err = c.closeByServer()
			}
			if err != nil {
				return fmt.Errorf("after %d connections to h2: %w", atH2.Load(), err)
			}
			if c.server == "h2" {
				atH2.Add(1)
			}
			if c.hasOtherPort() {
				otherPorts.Add(1)
			}
			if time.Since(began) > time.Second {
				slow.Add(1)
			}
		}
		return nil
	}))
	s.t.Logf("h2 has served %d of at least %d connections; %d had another port, and %d took over a second", atH2.Load(), total, otherPorts.Load(), slow.Load())
	require.Equal(s.t, !s.control, atH2.Load() > 1<<16, "whether h2 has served more connections than the client has ports")
	require.Equal(s.t, !s.control, otherPorts.Load() > 0, "whether ports were changed")
}

// flood sends n packets from the internet, slowly enough for most to arrive.
func (s *site) flood(n int, packet func(i int) []byte) error {
	if s.control {
		n /= 10 // there is no table to fill
	}
	burst := 50
	if s.datapath == userspace { // each packet passes two routers' queues, which must outlast a busy moment
		burst = 15
	}
	return s.nat.Do(func() error {
		sender, err := lab.NewSender()
		if err != nil {
			return err
		}
		defer sender.Close()
		for i := range n {
			if err := sender.Send(packet(i)); err != nil {
				return err
			}
			if i%burst == 0 {
				time.Sleep(5 * time.Millisecond)
			}
		}
		return nil
	})
}

// floodStarvedHost sends a host SYNs until end is called. Meanwhile its router gets a fiftieth of the time, in
// pauses that are too short to count as a hang.
func (s *site) floodStarvedHost(h *host) (end func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	var err error
	running.Go(func() {
		const round = 1000
		for n := 0; ctx.Err() == nil && err == nil; n = (n + round) % 60_000 {
			err = s.flood(round, func(i int) []byte { return forgePacket(header.ProtoTCP, forgeSource(n+i), h) })
		}
	})
	running.Go(func() {
		for h.router != nil && ctx.Err() == nil {
			_ = h.router.Signal(unix.SIGSTOP) // if it has ended, that shows later
			time.Sleep(98 * time.Millisecond)
			_ = h.router.Signal(unix.SIGCONT)
			time.Sleep(2 * time.Millisecond)
		}
	})
	s.t.Cleanup(running.Wait)
	return func() {
		cancel()
		running.Wait()
		require.NoError(s.t, err)
	}
}

// countPackets returns how many packets an interface was given in the direction "rx" or "tx".
func (h *host) countPackets(name, direction string) int {
	type counts struct{ Packets, Dropped int }
	var links []struct{ Stats64 map[string]counts }
	require.NoError(h.t, json.Unmarshal([]byte(h.shell("ip -json -stats link show "+name)), &links))
	return links[0].Stats64[direction].Packets + links[0].Stats64[direction].Dropped
}

// forgeSource returns the i-th of many clients that do not exist.
func forgeSource(i int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{198, 18, byte(i >> 8), byte(i)}), uint16(1024+i))
}

// forgePacket returns a SYN or a datagram for port 80 of a host.
func forgePacket(protocol uint8, from netip.AddrPort, to *host) []byte {
	const size = 20
	packet := make([]byte, header.IPv4Len+size)
	src, dst, payload := from.Addr().As16(), to.frontend.As16(), packet[header.IPv4Len:]
	header.PutIPv4(packet, &header.IPv4Fields{TotalLen: len(packet), TTL: 64, Protocol: protocol, Src: src, Dst: dst})
	if protocol == header.ProtoTCP {
		header.PutTCP(payload, &header.TCPFields{SrcPort: from.Port(), DstPort: 80, Seq: rand.Uint32(), Flags: header.SYN, Window: 9999})
	} else {
		header.PutUDP(payload, &header.UDPFields{SrcPort: from.Port(), DstPort: 80, Length: size})
	}
	header.PutChecksum(payload, protocol, &src, &dst)
	return packet
}

// askEachTwice returns who answers each question. Two datagrams are the fewest that make a flow last. They are sent in a
// row, since the second must come within the timeout udp_new.
func (s *site) askEachTwice(questions []question) (servers []string) {
	s.t.Helper()
	for _, ask := range questions {
		answers := s.askAll([]question{ask, ask})
		require.Equal(s.t, answers[0], answers[1])
		servers = append(servers, answers[0])
	}
	return servers
}

var fullSizeFor = flag.Duration("full-size", 0, "if not 0, sessions-crowd-table has the default settings, and 500 sessions a second for so long")

func crowdWithSessions(s *site) {
	logtest.Expect(s.t, "table-full") // The peers list more sessions than h1 has room for.
	h1 := s.host(1)
	visitors := visitorsOf(h1, "udp")
	s.awaitRedirectOf(visitors[0])
	quiet := s.sessions(visitors, 80)
	before := s.askEachTwice(quiet)
	if s.control {
		return
	}
	require.Subset(s.t, before, []string{"h1", "h2", "h3"})

	const rounds = 4
	perSecond := 150
	perRound := 600
	if *fullSizeFor > 0 {
		perSecond = 500
		perRound = perSecond * int(fullSizeFor.Seconds()) / rounds
	}
	used := map[string]bool{}
	s.client.shell("echo 1024 65535 >/proc/sys/net/ipv4/ip_local_port_range")
	for round := range rounds {
		began := time.Now()
		served := s.playShortSessions(visitors, perRound, perSecond, used)
		s.t.Logf("the sessions of %v went to %v", time.Since(began).Round(time.Second), served)
		for _, h := range s.hosts {
			require.Greater(s.t, served[h.Name()], perRound/4)
		}
		if round == 1 {
			s.restartRouter(h1, unix.SIGTERM)
			require.Equal(s.t, before, s.askAll(quiet))
		}
	}

	for _, datagramsPerFlow := range []int{1, 2} { // forged datagrams, and then lookups
		require.NoError(s.t, s.flood(2500*datagramsPerFlow, func(i int) []byte {
			return forgePacket(header.ProtoUDP, forgeSource(i/datagramsPerFlow), h1)
		}))
	}
	s.restartRouter(h1, unix.SIGTERM)
	require.Equal(s.t, before, s.askAll(quiet), "quiet sessions keep their hosts")
}

// playShortSessions begins n sessions at a steady rate, and returns how many each host has served. Each comes from an
// address and port that are not yet among the used ones, and has just enough datagrams for a session.
func (s *site) playShortSessions(visitors []visitor, n, perSecond int, used map[string]bool) (served map[string]int) {
	servers := make([]string, n)
	errs := make([]error, n)
	var sessions sync.WaitGroup
	began := time.Now()
	for i := range n {
		time.Sleep(time.Until(began.Add(time.Duration(i) * time.Second / time.Duration(perSecond))))
		c := s.connectAnew(visitors[i%len(visitors)], used)
		sessions.Go(func() {
			defer c.Close()
			for sent := 0; sent < flowstate.SessionDatagrams && errs[i] == nil; sent++ {
				servers[i], errs[i] = c.askName()
			}
		})
	}
	sessions.Wait()
	require.NoError(s.t, errors.Join(errs...))
	return countEach(servers)
}

func (s *site) connectAnew(v visitor, used map[string]bool) *connection {
	for {
		c, err := s.connectAs(v.client, v.kind, 80)
		require.NoError(s.t, err)
		if from := c.LocalAddr().String(); !used[from] {
			used[from] = true
			return c
		}
		require.NoError(s.t, c.Close())
	}
}
