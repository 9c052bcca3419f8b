package endtoend

import (
	"context"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In this situation not every host will do for a client.
var persistenceSituations = []situation{
	{
		// A client's second connection needs the host of its first, as with Socket.IO.
		name: "second-connection", warns: []string{"table-filling"}, noNAT: true,
		arrange: func(s *site) {
			s.addClients()
			s.configureAll("max_flows", "2048") // and twice as many bindings
			const rest = `persistence: 5m, addrs: [198.51.100.@, "2001:db8:1::@"]}`
			s.configureAll("services", "[{name: web, port: [80, 443], "+rest+", {name: game, protocol: udp, port: [80, 443], "+rest+"]")
			s.startServersAt(":443")
		},
		play: dialTwice,
	},
}

// clients is how many addresses of each family addClients makes.
const clients = 30

// addClients gives each IPv6 client a /64, by which persistence knows it.
func (s *site) addClients() {
	s.nat.shell("ip route add 2001:db8:3::/48 via 2001:db8:3::10")
	s.client.shell(fmt.Sprintf(`for n in $(seq 100 %d); do
		echo "addr add 192.168.1.$n/24 dev eth0"; echo "addr add 2001:db8:3:$n::1/64 dev eth0 nodad"; done | ip -batch -`, 99+clients))
}

// A kind is a protocol and an address that clients dial.
type kind struct {
	network string
	to      netip.Addr
}

// connectAs connects one of the clients of addClients to a port.
func (s *site) connectAs(client int, k kind, port uint16) (*connection, error) {
	from := net.ParseIP(fmt.Sprintf(map[bool]string{false: "192.168.1.%d", true: "2001:db8:3:%d::1"}[k.to.Is6()], 100+client))
	dialer := net.Dialer{Timeout: clientTimeout, LocalAddr: map[string]net.Addr{"tcp": &net.TCPAddr{IP: from}, "udp": &net.UDPAddr{IP: from}}[k.network]}
	conn, err := s.client.DialWith(context.Background(), &dialer, k.network, netip.AddrPortFrom(k.to, port).String())
	return &connection{Conn: conn, entry: "h1"}, err
}

// dialAs is connectAs for a connection that must work, and lasts until the test ends.
func (s *site) dialAs(client int, k kind, port uint16) *connection {
	s.t.Helper()
	c, err := s.connectAs(client, k, port)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { c.Close() })
	require.NoError(s.t, c.readGreeting(s.request), "client %d, %v", client, k)
	return c
}

// dialAsAll connects each client with each kind, and returns the connections and their servers.
func (s *site) dialAsAll(kinds []kind, port uint16) (all []*connection, servers []string) {
	s.t.Helper()
	for _, k := range kinds {
		for client := range clients {
			c := s.dialAs(client, k, port)
			all, servers = append(all, c), append(servers, c.server)
		}
	}
	return all, servers
}

// awaitChoice waits until any host may get the connections of a service. A router that is still joining serves
// all locally.
func (s *site) awaitChoice(service string) {
	if !s.control {
		s.host(1).awaitAbsence("status", "gets no new connections of "+service)
	}
}

// lookUp returns the host whose address round-robin DNS gives a client at its n-th lookup, counting from 0. In the
// control that is always h1, since only a fixed address keeps a client there.
func (s *site) lookUp(n int) *host {
	if s.control {
		return s.host(1)
	}
	return s.hosts[n%len(s.hosts)]
}

// countBindings returns how many bound clients the host's router knows, whichever hosts they are bound to.
func (h *host) countBindings() int {
	h.t.Helper()
	maxFlows, err := strconv.Atoi(h.config["max_flows"])
	require.NoError(h.t, err)
	share := h.readFraction(fmt.Sprintf("carom_table_usage_ratio{table=%q}", dpr.TableBoundClients))
	return int(math.Round(share * 2 * float64(maxFlows)))
}

// awaitBindings waits until each router knows exactly so many bound clients.
func (s *site) awaitBindings(want int) {
	s.t.Helper()
	if s.control {
		return
	}
	for _, h := range s.hosts {
		await(s.t, fmt.Sprint(h.Name(), " knows ", want, " bound clients"), func() (string, bool) {
			got := h.countBindings()
			return fmt.Sprint("it knows ", got), got == want
		})
	}
}

// kindsAt returns TCP and then UDP, each with both addresses of a host.
func kindsAt(h *host) []kind {
	return []kind{{"tcp", h.Addr4()}, {"tcp", h.Addr6()}, {"udp", h.Addr4()}, {"udp", h.Addr6()}}
}

// dialTwice lets each client dial h1, and then another port of h2.
func dialTwice(s *site) {
	h1, h2, h3 := s.host(1), s.host(2), s.host(3)
	s.awaitChoice("web")
	s.awaitChoice("game")
	firsts, want := s.dialAsAll(kindsAt(h1), 80)
	seconds, got := s.dialAsAll(kindsAt(h2), 443)
	if s.control {
		require.Equal(s.t, []string{"h1", "h2"}, slices.Compact(slices.Concat(want, got)))
		return
	}
	require.Equal(s.t, want, got)
	for servers := range slices.Chunk(want, clients) {
		require.Subset(s.t, servers, []string{"h1", "h2", "h3"})
	}
	s.awaitBindings(len(want)) // Until h2 knows of a binding, its reason is the hash.
	for _, server := range []string{"h1", "h2"} {
		third := s.dialAs(slices.Index(got, server), kind{"tcp", h2.Addr4()}, 443)
		h1.awaitOutput("explain "+third.LocalAddr().String(), "persistence: the client is bound to "+server)
		third.Close()
	}
	for _, c := range slices.Concat(firsts, seconds) {
		c.Close()
	}
	byTCP := countEach(want[:2*clients])
	byUDP := countEach(want[2*clients:])
	s.showBoundClients(h2, byTCP["h2"])
	s.drainBoundClients(h2, byTCP["h2"]+byUDP["h2"])

	// awaitSame dials each host with the first few of kindsAt.
	awaitSame := func(what string, kinds int, mayMove string) {
		isKept := func(before, now string) bool { return before == now || before == mayMove }
		for _, h := range s.hosts {
			await(s.t, "the clients that dial "+h.Name()+" are back at their hosts "+what, func() (string, bool) {
				all, got := s.dialAsAll(kindsAt(h)[:kinds], 80)
				for _, c := range all {
					c.Close()
				}
				return fmt.Sprint(want, "\n", got), slices.EqualFunc(want[:len(got)], got, isKept)
			})
		}
	}
	s.stopRouters(unix.SIGTERM)
	h3.config["weight"] = "1000" // The hash now prefers h3, so only the bindings can keep the clients.
	s.startRouters()
	awaitSame("after all routers have restarted", 4, "")
	// SYNs would fill the table of flows first, while UDP leaves half of that free.
	require.NoError(s.t, s.flood(6000, func(i int) []byte { return forgePacket(header.ProtoUDP, forgeSource(i), h1) }))
	s.awaitLog(fmt.Sprintf("the table %s has", dpr.TableBoundClientsForUDP))
	awaitSame("after more forged clients than there is room for", 2, "")
	s.failHost(h1)
	awaitSame("after a takeover", 1, "h1")
}

// showBoundClients requires that operators see how many clients of web are bound to a host, and who those are.
func (s *site) showBoundClients(h *host, want int) {
	h1 := s.host(1)
	require.Equal(s.t, want, h.readMetric(`carom_bound_clients{service="web"}`))
	table, _ := h1.carom("status")
	require.Regexp(s.t, `BOUND CLIENTS +MAY STOP`, table)
	require.Regexp(s.t, fmt.Sprintf(`(?m)^%s .* game .*\n +web .* %d *$`, h.Name(), want), table)

	view, _ := h1.carom("status", "--json")
	require.Contains(s.t, view, "some_bound_clients")
}

// drainBoundClients drains a host to which some idle clients are bound, and ends the drain before they return.
func (s *site) drainBoundClients(h *host, bound int) {
	out := h.requireStatus(1, "drain", "--wait", "--timeout=3s")
	require.Contains(s.t, out, "the same command with --force moves them all")
	require.Contains(s.t, out, fmt.Sprintf("%d clients are bound to it", bound))
	require.Regexp(s.t, `still has bound clients, such as (192\.168\.1\.1\d\d|2001:db8:3:1\d\d::), `, out)

	out = h.drain("--force", "--wait", "--timeout="+waitLimit.String())
	require.Contains(s.t, out, h.Name()+" is drained")
	h.mustCarom("undrain")
}
