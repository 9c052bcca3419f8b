package endtoend

import (
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// h1 asks a server outside and one at h2, from ports that belong to a service.
var ownDatagrams = situation{
	name: "own-datagrams", hosts: 2, noNAT: true,
	services: strings.Replace(withGame, "[80, 82]", "80-83", 1),
	arrange:  (*site).addClients,
	play: func(s *site) {
		h1 := s.host(1)
		s.awaitRedirectOf(visitorsOf(h1, "udp")[0])
		s.client.echoDatagrams(53)
		if !s.control {
			h1.drain() // Each new client now goes to h2.
		}

		var questions, fragmented []question
		for _, a := range s.client.Addrs() {
			to := netip.AddrPortFrom(a, 53)
			questions = append(questions, h1.askEcho(81, to, 100))
			fragmented = append(fragmented, h1.askEcho(82, to, 3000))
		}
		s.host(2).echoDatagrams(82)
		questions = append(questions, h1.askEcho(83, netip.AddrPortFrom(s.host(2).Addr4(), 82), 100))
		s.keepHosts(fragmented, func() { time.Sleep(time.Second) })
		s.keepHosts(questions, func() {
			if s.control {
				return
			}
			time.Sleep(time.Second)
			h1.stopRouter(unix.SIGKILL)
			time.Sleep(time.Second) // The kernel has noticed by then.
			withoutRouter := []question{h1.askEcho(83, netip.AddrPortFrom(s.client.Addr6(), 53), 100)}
			s.keepHosts(withoutRouter, func() {
				s.launchRouters()
				h1.mustCarom("drain", "--wait", "--timeout", "20s")
			})
			require.NotContains(s.t, h1.mustCarom("flows"), ":53 ")
		})
	},
}

// h1 has no clients when its router restarts, but keeps asking a server outside.
var ownDatagramsAlone = situation{
	name: "own-datagrams-alone", hosts: 2, noNAT: true, services: withGame,
	play: func(s *site) {
		h1 := s.host(1)
		s.client.echoDatagrams(53)
		s.keepHosts([]question{h1.askEcho(82, netip.AddrPortFrom(s.client.Addr4(), 53), 100)}, func() {
			if s.control {
				return
			}
			time.Sleep(time.Second) // for several datagrams
			h1.stopRouter(unix.SIGTERM)
			s.startRouters()
			h1.drain("--wait", "--timeout", "20s")
			require.NotContains(s.t, h1.mustCarom("flows"), ":53 ")
		})
	},
}

// h1's server streams to a client since before the routers, and the client rarely sends.
var olderStream = situation{
	name: "older-stream", hosts: 2, noNAT: true, manual: true, services: withGame,
	play: func(s *site) {
		h1 := s.host(1)
		server := h1.ListenPacketForTest(s.t, "udp", ":82")
		c := s.client.DialForTest(s.t, "udp", netip.AddrPortFrom(h1.Addr4(), 82).String())
		go func() {
			for cadence.Sleep(s.t.Context(), 50*time.Millisecond) {
				_, _ = server.WriteTo([]byte("frame"), c.LocalAddr()) // If none leaves, the session never counts.
			}
		}()

		s.startRouters()
		_, err := c.Write([]byte("report"))
		require.NoError(s.t, err)
		require.NoError(s.t, server.SetReadDeadline(time.Now().Add(clientTimeout)))
		_, _, err = server.ReadFrom(make([]byte, 16))
		require.NoError(s.t, err)
		if !s.control {
			await(s.t, "the session counts as a client's", func() (string, bool) { return "", h1.countConnections("game") == 1 })
		}
	},
}

func TestGuardAdmitsAnswers(t *testing.T) {
	_, a, b := newPair(t)
	a.config["services"] = "{protocol: udp, port: 123-124}"
	a.echoDatagrams(124)
	b.echoDatagrams(123)
	a.mustCarom("guard")
	for _, upstream := range b.Addrs() {
		_, err := a.askEcho(123, netip.AddrPortFrom(upstream, 123), 48)()
		require.NoError(t, err)
	}
	_, err := b.askEcho(124, netip.AddrPortFrom(a.Addr4(), 124), 48)()
	require.Error(t, err, "a client is held")
	a.shell("nft list ruleset | nft --check --file /dev/stdin")
}

// echoDatagrams sends the datagrams back that come to a port of the machine's own addresses.
func (m machine) echoDatagrams(port uint16) {
	for _, a := range m.Addrs() {
		socket := m.ListenPacketForTest(m.t, "udp", netip.AddrPortFrom(a, port).String())
		go lab.ServeDatagrams(socket, func(request []byte, _ net.Addr) []byte { return request })
	}
}

// askEcho returns a question of so many bytes from a port of the host to a server that echoes. Like a resolver, it asks
// up to three times.
func (h *host) askEcho(from int, to netip.AddrPort, size int) question {
	network := "udp4"
	if to.Addr().Is6() {
		network = "udp6"
	}
	c := lab.CallOn(h.t, h, func() (*net.UDPConn, error) {
		return net.DialUDP(network, &net.UDPAddr{Port: from}, net.UDPAddrFromAddrPort(to))
	})
	h.t.Cleanup(func() { c.Close() })
	b := make([]byte, size)
	return func() (_ string, err error) {
		for range 3 {
			_ = c.SetDeadline(time.Now().Add(2 * time.Second))
			if _, err = c.Write(b); err != nil {
				break
			}
			if _, err = c.Read(b); err == nil {
				break
			}
		}
		return fmt.Sprint(to), err
	}
}
