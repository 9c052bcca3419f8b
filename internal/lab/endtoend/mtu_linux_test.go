package endtoend

import (
	"errors"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// In these situations the routers must find the MTU of the paths between them, whatever ICMP says.
var mtuSituations = []situation{
	forgedICMP("link", false), forgedICMP("tunnel", false), forgedICMP("tunnel-and-back", false),
	forgedICMP("link", true), forgedICMP("tunnel", true), forgedICMP("tunnel-and-back", true),
	narrowPath(false, 1100), narrowPath(true, 1280),
	{
		name: "unequal-mtus", hosts: 2,
		arrange: func(s *site) { s.host(2).shell("ip link set eth0 mtu 1400") },
		play: func(s *site) {
			if h1 := s.host(1); !s.control {
				h1.awaitLine("doctor", "h2 has an MTU of 1400, and h1 of 1500")
				out, _ := h1.carom("doctor")
				require.NotContains(s.t, out, "packets are lost")
			}
			holdConnections(s)
		},
	},
}

// redirectAll makes h1 an entry host without a server, which redirects everything to h2 in a forwarding mode.
func (s *site) redirectAll(path string, v6 bool) {
	logtest.Expect(s.t, logtest.ServerDown)
	s.configureAll("services", webAndGame)
	s.configureAll("path", path)
	s.host(1).listen = ""
	if s.control {
		s.host(1).listen = ":80"
	}
	for _, h := range s.hosts {
		if v6 {
			h.frontend = h.Addr6()
			h.config["addr"], h.config["peers"] = fmt.Sprintf("%q", h.Addr6()), `["2001:db8:1::1", "2001:db8:1::2"]`
		}
	}
}

func familyName(v6 bool) string { return map[bool]string{false: "ipv4", true: "ipv6"}[v6] }

// forgedICMP returns a situation in which a remote machine tells all hosts that their paths are narrow or broken: before
// the routers start, and again while they run. Long datagrams must still get through, and not in fragments.
func forgedICMP(path string, v6 bool) situation {
	return situation{
		name: "forged-icmp-" + path + "-" + familyName(v6), hosts: 2, noNAT: true, manual: true,
		arrange: func(s *site) { s.redirectAll(path, v6) },
		play: func(s *site) {
			for range 2 {
				s.forgeICMP()
				s.launchAndAwaitRedirect()
				for range 5 { // a router reads its routes twice a second
					require.NoError(s.t, s.exchangeWhole(1350, clientTimeout))
					time.Sleep(200 * time.Millisecond)
				}
			}
			for _, h := range s.hosts {
				require.NotRegexp(s.t, `FragCreates +[1-9]`, h.shell("nstat -asz"), h.Name())
			}
			s.dialMany(s.host(1), 4, s.hold)
		},
	}
}

// forgeICMP sends each host errors about its packets to the other host, and about those to the next hops that lead to a
// TUN. It returns when the kernels believe them.
func (s *site) forgeICMP() {
	for i, h := range s.hosts {
		own, peer := h.frontend, s.hosts[1-i].frontend
		from, gateway, tunNextHop := s.nat.Addr4(), s.gateway.Addr4(), netip.MustParseAddr("192.0.0.202")
		mtu, echoReply := uint16(552), uint8(0)
		if own.Is6() {
			from, tunNextHop, mtu, echoReply = s.nat.Addr6(), netip.MustParseAddr("100::ca80"), header.IPv6MinMTU, 129
		}
		var forged [][]byte
		for _, to := range []netip.Addr{tunNextHop, peer} {
			datagram := dprtest.UDP(netip.AddrPortFrom(own, gue.Port), netip.AddrPortFrom(to, gue.Port), dprtest.Options{})
			forged = append(forged, dprtest.PortUnreachable(from, datagram, dprtest.ShortQuote))
			if own.Is4() {
				forged = append(forged, dprtest.ICMPError(gateway, datagram, header.ICMPRedirect, 1, 198<<24|51<<16|100<<8|254, dprtest.ShortQuote))
			}
			for _, quoted := range [][]byte{datagram, dprtest.ICMP(own, to, echoReply, 0, 0, dprtest.Options{})} {
				forged = append(forged, dprtest.TooBig(from, quoted, mtu, dprtest.ShortQuote))
			}
		}
		h.shell("ip -4 route flush cache; ip -6 route flush cache")
		await(s.t, h.Name()+" believes the errors", func() (string, bool) {
			require.NoError(s.t, s.nat.Send(forged...))
			route := h.shell("ip route get " + peer.String())
			// Linux 7.3 may lock the MTU at 1280 instead, which is also too narrow for the test's datagrams.
			return route, strings.Contains(route, fmt.Sprint("mtu ", mtu)) || strings.Contains(route, "mtu lock 1280")
		})
	}
}

// launchAndAwaitRedirect starts the routers that do not run, and waits until h1 redirects both services.
func (s *site) launchAndAwaitRedirect() {
	if s.control {
		return
	}
	s.launchRouters()
	await(s.t, "h1 redirects", func() (string, bool) {
		for _, network := range []string{"tcp", "udp"} {
			c, err := s.dialFrom(network, 0, s.host(1))
			if err != nil {
				return err.Error(), false
			}
			c.Close()
		}
		return "", true
	})
}

// exchangeWhole sends h1 a datagram that must not be fragmented, as with QUIC, and waits for the reply, whose
// payload has the given length.
func (s *site) exchangeWhole(payload int, timeout time.Duration) error {
	c, err := s.dialFrom("udp", 0, s.host(1))
	if err != nil {
		return err
	}
	defer c.Close()
	require.Equal(s.t, !s.control, c.isRedirected())
	_ = lab.SetOption(c.Conn, unix.SOL_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE) // one of these is for the other family
	_ = lab.SetOption(c.Conn, unix.SOL_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_PROBE)
	_ = c.SetDeadline(time.Now().Add(timeout))
	_, err = c.Write(make([]byte, payload-len(greeting(c.server, c.seen.String()))))
	_, failed := io.ReadFull(c, make([]byte, payload))
	return errors.Join(err, failed)
}

// narrowPath returns a situation in which the hosts reach each other through the gateway, by a narrow path. The routers
// must find out exactly what fits, in both directions.
func narrowPath(v6 bool, mtu int) situation {
	return situation{
		name: "narrow-path-" + familyName(v6), hosts: 2, noNAT: true, manual: true,
		arrange: func(s *site) {
			s.redirectAll("tunnel-and-back", v6)
			for i, h := range s.hosts {
				peer, via := s.hosts[1-i].frontend, map[bool]netip.Addr{false: s.gateway.Addr4(), true: s.gateway.Addr6()}[v6]
				h.shell(fmt.Sprintf("for f in /proc/sys/net/ipv*/conf/*/accept_redirects; do echo 0 >$f; done; ip route add %v via %v", peer, via))
				s.gateway.shell(fmt.Sprintf("ip -%[1]s rule add from %[2]v lookup 5; ip route add %[3]v dev eth0 mtu lock %[4]d table 5", familyName(v6)[3:], h.frontend, peer, mtu))
			}
		},
		play: func(s *site) {
			s.launchAndAwaitRedirect()
			fits := mtu - header.TunnelOverhead(v6) - header.IPv4Len - header.UDPLen
			if v6 { // the tunnel must carry this in fragments
				fits = header.IPv6MinMTU - header.IPv6Len - header.UDPLen
			}
			for i, h := range s.hosts {
				await(s.t, h.Name()+" knows the MTU", func() (string, bool) {
					if s.control {
						return "", true
					}
					paths := h.readStatus().Paths[s.hosts[1-i].Name()]
					return fmt.Sprint(paths), len(paths) > 0 && paths[0].MTU == mtu-header.TunnelOverhead(v6)
				})
			}
			await(s.t, "the longest datagram gets through", func() (string, bool) {
				err := s.exchangeWhole(fits, time.Second) // a kernel fragments only after the first loss
				return fmt.Sprint(err), err == nil
			})
			s.dialMany(s.host(1), 4, s.hold)
		},
	}
}
