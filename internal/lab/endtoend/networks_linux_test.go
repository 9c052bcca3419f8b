package endtoend

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// In these situations the services are on a private network, which the firewalls trust, and the routers talk on the public
// one. A neighbour there must not reach a service.
var networkSituations = []situation{
	{name: "private-service-by-link", hosts: 2, noNAT: true, arrange: servePrivately("10.0.0.@", "fd10::@"), play: knockFromOutside},
	{
		name: "private-service-on-lo", hosts: 2, noNAT: true, play: knockFromOutside,
		arrange: func(s *site) {
			s.shellOnAll("ip addr add 10.9.0.@/32 dev lo; ip addr add fd19::@/128 dev lo")
			servePrivately("10.9.0.@", "fd19::@")(s)
			s.client.shell("for n in 1 2; do ip route add 10.9.0.$n via 10.0.0.$n; ip route add fd19::$n via fd10::$n; done")
			s.configureAll("interfaces", "[eth1]")
			s.configureAll("alias_prefixes", `[10.9.0.0/24, "fd19::/64"]`)
			s.shellOnAll("for n in 1 2; do [ $n = @ ] || { ip route add 10.9.0.$n via 10.0.0.$n; ip route add fd19::$n via fd10::$n; }; done")
		},
	},
}

// offerBothProtocols gives the hosts a TCP and a UDP service at the addresses. Their servers listen at each address, so
// that datagrams are answered from it.
func (s *site) offerBothProtocols(addrs ...string) {
	rest := `port: 80, policy: rr, addrs: ["` + strings.Join(addrs, `", "`) + `"]`
	s.configureAll("services", "[{name: web, "+rest+"}, {name: game, protocol: udp, "+rest+"}]")
	for _, h := range s.hosts {
		h.listen = ""
		h.frontends = nil
		for _, text := range addrs {
			a := netip.MustParseAddr(h.fillIn(text))
			h.frontends = append(h.frontends, a)
			h.startServer(h.Name(), netip.AddrPortFrom(a, 80).String())
		}
	}
}

// holdRedirected holds a TCP connection and a UDP flow at each of a host's frontends. With routers, a peer serves them.
func (s *site) holdRedirected(entry *host) {
	for _, entry.frontend = range entry.frontends {
		for _, network := range []string{"tcp", "udp"} {
			s.holdUntilRedirected(network, entry)
		}
	}
}

func servePrivately(addr4, addr6 string) func(*site) {
	return func(s *site) {
		for _, h := range s.hosts {
			require.NoError(s.t, s.lab.AddPort(h.Host, 1, port("private", h.fillIn("10.0.0.@/24"), h.fillIn("fd10::@/64"))))
		}
		s.client = addMachine(s.t, s.lab, "app", port("private", "10.0.0.50/24", "fd10::50/64"))
		s.offerBothProtocols(addr4, addr6)
		s.filterFamily("inet", "accept", "iifname eth0 meta l4proto { tcp, udp } th dport 80 drop")
	}
}

// knockFromOutside sends each host packets for the addresses of all: those of new flows, and datagrams in the name of open
// ones. A server's echo of those would spoil the client's next exchange.
func knockFromOutside(s *site) {
	s.holdRedirected(s.host(1))
	neighbour := addMachine(s.t, s.lab, "neighbour", port(lab.LAN, "198.51.100.200/24", "2001:db8:1::200/64"))
	s.shellOnAll(`nft 'table inet watch { chain input { type filter hook input priority filter + 1
		meta l4proto { tcp, udp } th sport 999 counter; }; }'`)
	for _, h := range s.hosts {
		for _, frontend := range slices.Concat(s.host(1).frontends, s.host(2).frontends) {
			from := netip.AddrPortFrom(map[bool]netip.Addr{false: neighbour.Addr4(), true: neighbour.Addr6()}[frontend.Is6()], 999)
			to := netip.AddrPortFrom(frontend, 80)
			neighbour.sendFrames(h, dprtest.TCP(from, to, dprtest.Options{Flags: dprtest.SYN}), dprtest.UDP(from, to, dprtest.Options{}))
		}
		for _, c := range s.held {
			if c.isUDP() {
				client, frontend := c.ends()
				neighbour.sendFrames(h, dprtest.UDP(client, frontend, dprtest.Options{Payload: []byte("forged")}))
			}
		}
	}
	s.exchangeOnAll()
	for _, h := range s.hosts {
		require.Contains(s.t, h.shell("nft list table inet watch"), "packets 0 ", "the neighbour has passed the firewall of %s", h.Name())
	}
}

// TestUpgradeWithTwoNetworks is TestUpgrade for routers that talk on a private network, while clients use the public one.
// The previous release may forward by L2 there. Its peers then change to the tunnel, and may lose datagrams until they have.
func TestUpgradeWithTwoNetworks(t *testing.T) {
	upgrade := situation{
		name: "upgrade", hosts: 2, noNAT: true,
		arrange: func(s *site) {
			joinByPrivateNetwork(s)
			s.offerBothProtocols("198.51.100.@", "2001:db8:1::@")
			s.filterFamily("inet", "accept", "iifname eth1 meta l4proto { tcp, udp } th dport 80 drop")
			for _, h := range s.hosts {
				h.program = os.Getenv("CAROM_PREVIOUS")
			}
		},
		play: func(s *site) {
			for _, h := range s.hosts {
				s.holdRedirected(h)
			}
			const thisBuild = ""
			for _, program := range []string{thisBuild, os.Getenv("CAROM_PREVIOUS")} {
				for _, h := range s.hosts {
					h.program = program
					require.NotContains(s.t, h.mustCarom("check"), "when this one starts", "all state can be adopted")
					s.restartRouter(h, unix.SIGTERM)
					began := time.Now()
					require.NoError(s.t, lab.InParallel(len(s.held), func(i int) error { return s.held[i].resume() }))
					s.t.Logf("all flows go on %v after %s is up", time.Since(began).Round(time.Millisecond), h.Name())
				}
			}
		},
	}
	onBoth(t, upgrade.runAs)
}

// resume is exchange for a path that may be broken for a while: a datagram is repeated until the same server answers.
func (c *connection) resume() (err error) {
	if !c.isUDP() {
		return c.exchange()
	}
	want := greeting(c.server, c.seen.String())
	got := make([]byte, 128)
	for range clientTimeout / time.Second {
		_ = c.SetDeadline(time.Now().Add(time.Second))
		_, _ = io.WriteString(c, "") // an error shows in the read
		var n int
		if n, err = c.Read(got); err == nil && string(got[:n]) != want {
			return fmt.Errorf("the flow has moved from %q to %q", want, got[:n])
		}
		if err == nil {
			break
		}
	}
	return err
}
