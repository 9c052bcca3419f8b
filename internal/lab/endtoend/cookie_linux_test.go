package endtoend

import (
	"net"
	"net/netip"
	"os"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// In these situations other programs of the hosts use the tunnel's port. They must neither see a cookie, nor be heard
// if they have one.
var cookieSituations = []situation{
	{name: "tunnel-port", hosts: 2, noNAT: true, arrange: tunnelBetween("198.51.100.@"), play: useTunnelPort},
	{name: "tunnel-port-ipv6", hosts: 2, noNAT: true, arrange: tunnelBetween("2001:db8:1::@"), play: useTunnelPort},
	{
		// Without connections a router leaves nothing in the kernel, so only its peers can keep their cookies from the port.
		name: "tunnel-port-unguarded", hosts: 2, noNAT: true, arrange: tunnelBetween("198.51.100.@"),
		play: func(s *site) {
			s.host(2).stopRouter(unix.SIGTERM)
			require.Empty(s.t, s.host(2).shell("nft list tables | grep carom || true")+s.host(2).shell("find "+s.host(2).dir+"/bpf -name flows"))
			if !s.control {
				s.host(1).awaitMetric(`carom_peers{state="up"}`, 0)
			}
			require.False(s.t, s.host(2).seesCookie(func() {}))
		},
	},
}

// tunnelBetween makes the routers use the tunnel. Their firewalls clear all marks, as one does that restores those of
// its connections.
func tunnelBetween(addr string) func(*site) {
	return func(s *site) {
		s.offerBothProtocols("198.51.100.@", "2001:db8:1::@")
		s.configureAll("addr", `"`+addr+`"`)
		s.configureAll("peers", `["`+s.host(1).fillIn(addr)+`", "`+s.host(2).fillIn(addr)+`"]`)
		s.configureAll("path", "tunnel")
		s.shellOnAll("nft 'table inet marks { chain out { type route hook output priority mangle; oifname eth0 udp dport 6080 meta mark set 0; }; }'")
	}
}

// tunnelEnd returns the address of the tunnel's socket of a host that tunnelBetween has configured.
func (h *host) tunnelEnd() netip.AddrPort {
	quoted := h.config["addr"]
	return netip.AddrPortFrom(netip.MustParseAddr(quoted[1:len(quoted)-1]), gue.Port)
}

func useTunnelPort(s *site) {
	h1, h2 := s.host(1), s.host(2)
	container, err := s.lab.AddContainer(h1.Host, "container")
	require.NoError(s.t, err)
	s.holdRedirected(h1)
	anyPort := func(h *host) string { return netip.AddrPortFrom(h.tunnelEnd().Addr(), 0).String() }
	senders := map[string]func(){
		"a program of h1":   func() { s.sendAsRouter(h1.machine, anyPort(h1)) },
		"a container of h1": func() { s.sendAsRouter(machine{container, s.t}, ":0") },
	}
	if h1.tunnelEnd().Addr().Is6() {
		senders["a program of h2, from the address of h1"] = func() { s.sendAsRouter(h2.machine, anyPort(h1)) }
	}
	sendAll := func() {
		for _, send := range senders {
			send()
		}
	}
	if s.control {
		for name, send := range senders {
			require.True(s.t, h2.seesCookie(send), name)
		}
		return
	}

	// A server's echo of a forged datagram would spoil the client's next exchange.
	sendAll()
	s.exchangeOnAll()
	h1.stopRouter(unix.SIGKILL)
	sendAll()
	s.startRouters()
	s.exchangeOnAll()

	// Long datagrams take the router's socket even with BPF.
	h2.stopRouter(unix.SIGKILL)
	require.False(s.t, h2.seesCookie(func() {
		for _, c := range s.held {
			if c.isUDP() && c.isRedirected() {
				_, err := c.Write(make([]byte, 3000))
				require.NoError(s.t, err)
			}
		}
	}))
	s.closeHeld((*connection).isUDP) // the server may have answered
	s.startRouters()
}

// sendAsRouter sends a datagram of each UDP flow that h2 serves through the tunnel, as h1's router would, but from a socket
// that needs no privilege.
func (s *site) sendAsRouter(m machine, from string) {
	freeBind := lab.EnableOption(unix.SOL_IP, unix.IP_FREEBIND)
	network := map[bool]string{false: "udp4", true: "udp6"}[s.host(1).tunnelEnd().Addr().Is6()]
	socket := lab.CallOn(s.t, m, func() (net.PacketConn, error) {
		return (&net.ListenConfig{Control: freeBind}).ListenPacket(s.t.Context(), network, from)
	})
	tunnel, err := gue.Open(gue.Config{Addr: s.host(1).tunnelEnd(), Conn: socket.(*net.UDPConn), Keys: []string{"00112233445566778899aabbccddeeff"}})
	require.NoError(s.t, err)
	defer tunnel.Close()
	require.NoError(s.t, tunnel.SetPeers([]dpr.Peer{{ID: 1, Node: s.host(2).tunnelEnd()}}))
	for _, c := range s.held {
		if c.isUDP() {
			client, frontend := c.ends()
			b := dprtest.UDP(client, frontend, dprtest.Options{Payload: []byte("forged")})
			_, err := tunnel.Write([]dpr.Packet{{Buf: b, Len: len(b), Peer: 1}})
			require.NoError(s.t, err)
		}
	}
}

// seesCookie binds the tunnel's port, calls send, and reports whether a datagram with a cookie comes within two rounds
// of probes.
func (h *host) seesCookie(send func()) bool {
	const packetFirstByte = 3 // a notice has another, and no cookie
	socket := h.ListenPacketForTest(h.t, "udp", h.tunnelEnd().String())
	defer socket.Close()
	send()
	_ = socket.SetDeadline(time.Now().Add(2 * time.Second))
	b := make([]byte, 1)
	for b[0] != packetFirstByte {
		if _, _, err := socket.ReadFrom(b); err != nil {
			require.ErrorIs(h.t, err, os.ErrDeadlineExceeded)
			return false
		}
	}
	return true
}
