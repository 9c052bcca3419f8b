package endtoend

import (
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/datapath/steer"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// In these situations an application needs more than an even share of connections.
var applicationSituations = []situation{
	connectionLog,
	connectionLogAtScale,
	queuedBurst,
	queuedAtDrainedHost,
	queuedThroughRestart,
	limitInDryRun,
	wholeHAProxyFile,
	{
		// A deploy script tests h1, and a replica on h2 dials its primary on h1.
		name: "one-host-is-meant", noNAT: true,
		arrange: func(s *site) {
			s.addClients()
			const rest = bothFamilies + `, policy: rr, direct: [192.168.1.100, "2001:db8:3:100::1"]}`
			s.configureAll("services", "[{name: web, port: 80, "+rest+", {name: game, protocol: udp, port: 80, "+rest+
				", {name: api, port: 443, policy: rr, balance_peers: yes}]")
			s.startServersAt(":443")
		},
		play: meanOneHost,
	},
	{
		// Resolvers ask from ever new ports, devices send their logs without a pause, and players are silent for a while.
		name: "udp-drain", noNAT: true, manual: true,
		arrange: func(s *site) {
			s.addClients()
			s.configureAll("services", "[{name: game, protocol: udp, port: [80, 514], policy: rr, "+bothFamilies+"}]")
			s.configureAll("timeouts", "{udp_new: 5m}") // so that no flow leaves the counts by expiring
		},
		play: drainUDP,
	},
	{
		// Players are silent while routers come and go, and their servers go on.
		name: "udp-outlives-routers", noNAT: true, warns: []string{logtest.Outage},
		services: "[{name: game, protocol: udp, port: 80, policy: rr, " + bothFamilies + "}]",
		arrange:  (*site).addClients,
		play:     outliveRouters,
	},
	{
		name: "quic-migration", noNAT: true,
		services: "[{name: h3, protocol: quic, port: 80, policy: rr, " + bothFamilies + "}]",
		arrange:  (*site).addClients,
		play:     migrateQUIC,
	},
}

// dialPeer connects a machine to a host on its network.
func (m machine) dialPeer(k kind, port uint16) *connection {
	c := &connection{Conn: m.DialForTest(m.t, k.network, netip.AddrPortFrom(k.to, port).String())}
	require.NoError(m.t, c.readGreeting(""))
	return c
}

// drain drains a host, and returns what the command says.
func (h *host) drain(flags ...string) string { return h.mustCarom("drain", flags...) }

func meanOneHost(s *site) {
	h1, h2 := s.host(1), s.host(2)
	kinds := kindsAt(h1)
	script := func(k kind) *connection { return s.dialAs(0, k, 80) }
	replica := func(k kind) *connection { return h2.dialPeer(k, 80) }
	requireStays := func(dial func(kind) *connection, reason string) {
		for _, k := range kinds {
			await(s.t, "others are redirected", func() (string, bool) { return "", s.control || s.dialAs(1, k, 80).isRedirected() })
			for range 6 {
				require.Equal(s.t, "h1", dial(k).server, k)
			}
			if client := dial(k).LocalAddr().String(); !s.control {
				h1.awaitOutput("explain "+client, reason)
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
	requireStays(replica, "one of the cluster's own hosts")
	requireStays(script, "as direct")

	s.failHost(h1)
	s.dialAs(1, kinds[0], 80)
	s.client.shell("ip route add 198.51.100.1 via 192.168.1.1 src 192.168.1.100")
	_, err := s.dial(h1)
	require.ErrorIs(s.t, err, unix.ECONNREFUSED, "the standby must not pass for h1")
	await(s.t, "the standby refuses its peer", func() (string, bool) {
		isRefused := false
		for _, peer := range s.hosts[1:] { // The standby itself gets no answer.
			_, err := peer.dialWithin(time.Second, h1.Addr4())
			require.Error(s.t, err, "nor for a peer")
			isRefused = isRefused || errors.Is(err, unix.ECONNREFUSED)
		}
		return "", isRefused
	})
}

// countAll returns the load of a service on each host.
func (s *site) countAll(service string) (counts []int) {
	for _, h := range s.hosts {
		counts = append(counts, h.countConnections(service))
	}
	return counts
}

func drainUDP(s *site) {
	const senders = 12
	var collectors [senders]atomic.Int32 // the host that has got each sender's last line
	for _, h := range s.hosts {
		socket := h.ListenPacketForTest(s.t, "udp", ":514")
		go func() {
			for line := make([]byte, 1); ; collectors[line[0]].Store(int32(h.number)) {
				if _, _, err := socket.ReadFrom(line); err != nil {
					return
				}
			}
		}()
	}
	s.startRouters()
	h1 := s.host(1)
	kinds := []kind{{"udp", h1.Addr4()}, {"udp", h1.Addr6()}}
	await(s.t, "h1 redirects", func() (string, bool) { return "", s.control || s.dialAs(0, kinds[1], 80).isRedirected() })
	players, servers := s.dialAsAll(kinds, 80)
	var devices []net.Conn
	for i := range senders {
		devices = append(devices, s.client.DialForTest(s.t, "udp", netip.AddrPortFrom(kinds[i%2].to, 514).String()))
	}
	awaitLogs := func(at ...int) {
		await(s.t, fmt.Sprint("the devices log at, and are all the load of, the hosts ", at), func() (string, bool) {
			counts := make([]int, len(s.hosts)+1)
			for i, c := range devices {
				counts[collectors[i].Load()]++
				for range 3 {
					_, err := c.Write([]byte{byte(i)})
					require.NoError(s.t, err)
				}
			}
			for number, n := range counts {
				if slices.Contains(at, number) != (n > 0) {
					return fmt.Sprint(counts), false
				}
			}
			return fmt.Sprint(counts), s.control || slices.Equal(counts[1:], s.countAll("game"))
		})
	}
	if s.control {
		awaitLogs(1)
		return
	}
	require.Subset(s.t, servers, []string{"h1", "h2", "h3"})
	awaitLogs(1, 2, 3)
	h1.drain()
	s.host(3).drain()
	awaitLogs(2)
	s.exchangeOn(players)
}

// outliveRouters requires that UDP sessions keep their hosts, be that their entry host or a peer.
func outliveRouters(s *site) {
	h1, h3 := s.host(1), s.host(3)
	kinds := []kind{{"udp", h1.Addr4()}, {"udp", h1.Addr6()}}
	s.awaitChoice("game")
	players, servers := s.dialAsAll(kinds, 80)
	s.exchangeOn(players)
	if s.control {
		return
	}
	require.Subset(s.t, servers, []string{"h1", "h2", "h3"})
	// resume lets the players send once a flow that had been forgotten could get any host.
	resume := func() {
		s.startRouters()
		s.awaitChoice("game")
		s.exchangeOn(players)
	}

	require.NoError(s.t, h3.router.Signal(unix.SIGSTOP))
	h1.awaitLog("event=host-silent")
	require.NoError(s.t, h3.router.Signal(unix.SIGCONT))
	// The router's first report may overtake its first heartbeat. Until that heartbeat, a datapath in user space drops
	// the redirected datagrams. So one player of each family repeats its datagram until h3 replies. That player is
	// not used again, since replies to its other tries may follow.
	for _, k := range kinds {
		isAtH3 := func(c *connection) bool { return c.server == "h3" && c.dialled() == k.to }
		if i := slices.IndexFunc(players, isAtH3); i >= 0 {
			server, err := players[i].askName()
			require.NoError(s.t, err)
			require.Equal(s.t, "h3", server)
			players = slices.Delete(players, i, i+1)
		}
	}
	resume()

	for _, signal := range []unix.Signal{unix.SIGKILL, unix.SIGTERM} {
		h1.stopRouter(signal)
		time.Sleep(steer.FreshTimeout) // by then the kernel serves new flows by itself
		early, _ := s.dialAsAll(kinds, 80)
		s.exchangeOn(early)
		players = append(players, early...)
		resume()
	}
}

// migrateQUIC sends the headers of QUIC to the usual servers. All connection IDs begin alike.
func migrateQUIC(s *site) {
	const conns = 6 // of each family
	h1 := s.host(1)
	kinds := []kind{{"udp", h1.Addr4()}, {"udp", h1.Addr6()}}
	long := func(id string) string { return "\xc0\x00\x00\x00\x01" + string(rune(len(id))) + id + rand.Text() }
	short := func(conn, id int) string { return fmt.Sprintf("\x40prefix-%02d-%d%s", conn, id, rand.Text()) }
	dial := func(conn, address int, packet string) *connection {
		s.request = packet
		return s.dialAs(conn%conns+address*conns, kinds[conn/conns], 80)
	}
	s.awaitChoice("h3")
	var want []string
	var flows []*connection
	for i := range 2 * conns {
		c := dial(i, 0, long("the client's choice"))
		for _, packet := range []string{long("prefix-00-0"), short(i, 0), short(i, 1)} {
			require.NoError(s.t, c.readGreeting(packet))
		}
		want, flows = append(want, c.server), append(flows, c)
	}
	if !s.control {
		require.Subset(s.t, want[:conns], []string{"h1", "h2", "h3"})
		require.Subset(s.t, want[conns:], []string{"h1", "h2", "h3"})
		s.host(3).drain()
		h1.awaitLine("status", "h3", "draining")
	}
	for i, c := range slices.Backward(flows) { // in this order the policy would choose other hosts
		require.Equal(s.t, want[i], dial(i, 0, short(i, 1)).server, "a new port")
		require.Equal(s.t, want[i], dial(i, 0, short(i, 2)).server, "a new port and a new ID")
		require.Equal(s.t, want[i], dial(i, 1, short(i, 1)).server, "a new address")
		require.Equal(s.t, want[i], dial(i, 2, short(i, 2)).server, "a new address after a new ID")
		require.NoError(s.t, c.readGreeting(short(i^1, 1)))
		require.Equal(s.t, want[i], c.server, "a flow with the ID of another")
	}
}
