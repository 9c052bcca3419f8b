package field

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In these situations not every host will do for a client.
var persistenceSituations = []situation{
	{
		// A client's second connection needs the host of its first, as with Socket.IO.
		name: "second-connection", warns: []string{"table-filling"}, noNAT: true,
		arrange: func(s *site) {
			s.addClients()
			s.configureAll("max_flows", "2048") // and twice as many templates
			const rest = `persistence: 5m, addrs: [198.51.100.@, "2001:db8:1::@"]}`
			s.configureAll("services", "[{name: web, port: [80, 443], "+rest+", {name: game, protocol: udp, port: [80, 443], "+rest+"]")
			for _, h := range s.hosts {
				h.startServer(h.Name(), ":443")
			}
		},
		play: dialTwice,
	},
	{
		// h1 is the entry host, and a backup. The last resort is h3.
		name: "backups", warns: []string{logtest.ServerDown}, manual: true,
		arrange: func(s *site) {
			checkByScript(s)
			for _, h := range s.hosts {
				h.config["services"] = strings.Replace(h.config["services"], "}", ", backup: [h1, h3], refuse_if_none_healthy: yes}", 1)
			}
		},
		play: fallBack,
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
	c := &connection{entry: "h1"}
	err := s.client.Do(func() (err error) {
		c.Conn, err = dialer.Dial(k.network, netip.AddrPortFrom(k.to, port).String())
		return err
	})
	return c, err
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
		await(s.t, "any host may get "+service, func() (string, bool) {
			out, status := s.host(1).carom("status")
			return out, status == 0 && !strings.Contains(out, "gets no new connections of "+service)
		})
	}
}

func dialTwice(s *site) {
	h1 := s.host(1)
	kinds := []kind{{"tcp", h1.Addr4()}, {"tcp", h1.Addr6()}, {"udp", h1.Addr4()}, {"udp", h1.Addr6()}}
	s.awaitChoice("web")
	s.awaitChoice("game")
	firsts, want := s.dialAsAll(kinds, 80)
	seconds, got := s.dialAsAll(kinds, 443)
	require.Equal(s.t, want, got)
	if s.control {
		return
	}
	for servers := range slices.Chunk(want, clients) {
		require.Subset(s.t, servers, []string{"h1", "h2", "h3"})
	}
	for _, server := range []string{"h1", "h2"} {
		await(s.t, "explain names the reason", func() (string, bool) {
			out, _ := h1.carom("explain", seconds[slices.Index(got, server)].LocalAddr().String())
			return out, strings.Contains(out, "persistence: the client is bound to "+server)
		})
	}
	for _, c := range slices.Concat(firsts, seconds) {
		c.Close()
	}
	awaitSame := func(what string, kinds []kind, mayMove string) {
		await(s.t, "the clients are back at their hosts "+what, func() (string, bool) {
			all, got := s.dialAsAll(kinds, 80)
			for _, c := range all {
				c.Close()
			}
			return fmt.Sprint(want, "\n", got), slices.EqualFunc(want[:len(got)], got, func(a, b string) bool { return a == b || a == mayMove })
		})
	}

	s.stopRouters(unix.SIGTERM)
	s.startRouters()
	awaitSame("after all routers have restarted", kinds, "")
	// SYNs would fill the table of flows first, while UDP leaves half of that free.
	require.NoError(s.t, s.flood(6000, func(i int) []byte { return forgePacket(header.ProtoUDP, forgeSource(i), h1) }))
	s.awaitLog(fmt.Sprintf("the table %s has", flowcount.BoundClients))
	awaitSame("after more forged clients than there is room for", kinds[:2], "")
	s.failHost(h1)
	awaitSame("after a takeover", kinds[:1], "h1")
}

// fallBack lets one host after the other fail its check.
func fallBack(s *site) {
	h1, h2, h3 := s.host(1), s.host(2), s.host(3)
	if s.control {
		s.awaitServers(h1, "h1")
		return
	}
	s.startRouters()
	s.awaitServers(h1, "h2")
	h1.awaitLine("status", "h3 gets no new connections", "backup")
	h2.setCheck("false")
	s.awaitServers(h1, "h1")
	h1.setCheck("false")
	s.awaitServers(h1, "h3")
	h3.setCheck("false")
	await(s.t, "clients are refused", func() (string, bool) {
		c, err := s.dial(h1)
		if err == nil {
			require.Equal(s.t, "h3", c.server)
			c.Close()
		}
		return fmt.Sprint(err), errors.Is(err, unix.ECONNREFUSED)
	})
}
