package field

import (
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// h1 asks a server outside, from ports that belong to a service.
var ownDatagrams = situation{
	name: "own-datagrams", hosts: 2, noNAT: true,
	arrange: func(s *site) {
		s.addClients()
		s.configureAll("services", withGame)
	},
	play: func(s *site) {
		h1 := s.host(1)
		s.awaitRedirectOf(visitorsOf(h1, "udp")[0])
		s.client.echoDatagrams(53)
		if !s.control {
			h1.drain() // Each new client now goes to h2.
		}

		var questions, fragmented []question
		for _, to := range []netip.Addr{s.client.Addr4(), s.client.Addr6()} {
			questions = append(questions, h1.askEcho(81, to, 100))
			fragmented = append(fragmented, h1.askEcho(82, to, 3000))
		}
		s.keepHosts(fragmented, func() { time.Sleep(time.Second) })
		s.keepHosts(questions, func() {
			if s.control {
				return
			}
			time.Sleep(time.Second)
			h1.stopRouter(unix.SIGKILL)
			s.launchRouters()
			h1.mustCarom("drain", "--wait", "--timeout", "20s")
			require.NotContains(s.t, h1.mustCarom("flows"), ":53 ")
		})
	},
}

// echoDatagrams sends the datagrams back that come to a port of the machine's own addresses.
func (m machine) echoDatagrams(port uint16) {
	for _, a := range []netip.Addr{m.Addr4(), m.Addr6()} {
		socket, err := m.ListenPacket("udp", netip.AddrPortFrom(a, port).String())
		require.NoError(m.t, err)
		m.t.Cleanup(func() { socket.Close() })
		go func() {
			b := make([]byte, 1<<16)
			for {
				n, from, err := socket.ReadFrom(b)
				if err != nil {
					return
				}
				_, _ = socket.WriteTo(b[:n], from) // An error shows at the sender.
			}
		}()
	}
}

// askEcho returns a question of so many bytes from a port of the host to port 53 of an address. Like a resolver, it asks
// up to three times.
func (h *host) askEcho(from int, to netip.Addr, size int) question {
	network := "udp4"
	if to.Is6() {
		network = "udp6"
	}
	var c *net.UDPConn
	require.NoError(h.t, h.Do(func() (err error) {
		c, err = net.DialUDP(network, &net.UDPAddr{Port: from}, net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, 53)))
		return err
	}))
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
