package dpr_test

import (
	"encoding/binary"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// In these tests this host serves flows for another one. Clients dial the other one at vip
// and vip6, and this host at own and own6.
var (
	own  = netip.MustParseAddr("198.51.100.2")
	own6 = netip.MustParseAddr("2001:db8:f::2")
)

// newServingHost returns the engine of such a host. Its tunnel is GUE over IPv6 on Ethernet,
// with a private field of four bytes.
func newServingHost(t *testing.T) *fixture {
	t.Helper()
	addrs := []netip.Addr{own, own6, vip.Addr(), vip6.Addr()}
	e := newEngine(t, dpr.Config{Services: []dpr.Service{
		{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: addrs},
		{Name: "dns", Proto: dpr.UDP, Port: 53, Addrs: addrs},
	}})
	require.NoError(t, e.Control().SetPeers([]dpr.Peer{
		{Name: "other", Addrs: []netip.Addr{netip.MustParseAddr("198.51.100.3")}},
		{Name: "entry", Addrs: []netip.Addr{vip.Addr(), vip6.Addr()}, MTU: tunnelMTU},
	}))
	return &fixture{t: t, Engine: e, now: time.Now()}
}

const tunnelMTU = 1500 - 48 - 4

// A pair is a client and what it dials, of one family.
type pair struct{ client, tcp, udp netip.AddrPort }

var pairs = map[string]pair{"IPv4": {client, vip, dns}, "IPv6": {client6, vip6, dns6}}

func eachPair(t *testing.T, test func(t *testing.T, p pair)) {
	for name, p := range pairs {
		t.Run(name, func(t *testing.T) { test(t, p) })
	}
}

func hopLimit(b []byte) byte {
	if b[0]>>4 == 4 {
		return b[8]
	}
	return b[7]
}

// The serving host tunnels its server's replies to the entry host, and nothing else that its kernel sends.
func TestServingHostTunnelsReplies(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		b := newServingHost(t)
		reply := dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: ack, Seq: 1, Payload: make([]byte, 100), TTL: 64, DF: true})
		p := b.fromNetwork(reply)
		b.requireForward(p, "entry")
		require.Equal(t, byte(64), hopLimit(p.Bytes()), "it begins here")
		b.requireForward(b.fromNetwork(dprtest.UDP(x.udp, x.client, dprtest.Options{Payload: []byte("reply")})), "entry")
		require.Zero(t, b.countFlows())

		for name, other := range map[string][]byte{
			"another port": dprtest.TCP(netip.AddrPortFrom(x.tcp.Addr(), 81), x.client, dprtest.Options{Flags: ack}),
			"its own":      dprtest.TCP(netip.AddrPortFrom(own, 80), client, dprtest.Options{Flags: ack}),
			"its own IPv6": dprtest.TCP(netip.AddrPortFrom(own6, 80), client6, dprtest.Options{Flags: ack}),
		} {
			require.Equal(t, dpr.ToNetwork, b.fromNetwork(other).Verdict, name)
		}
		require.NoError(t, b.Control().SetPeers(nil))
		require.Equal(t, dpr.ToNetwork, b.fromNetwork(reply).Verdict, "the entry host is gone")
	})
}

// If a packet does not fit the tunnel, this host's own kernel is told.
func TestServingHostLearnsWhatFits(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		b := newServingHost(t)
		p := b.fromNetwork(dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: ack, Payload: make([]byte, 1460), DF: true}))
		require.Equal(t, dpr.ToStack, p.Verdict)
		require.NoError(t, dprtest.Check(p.Bytes()))
		src, dst := addresses(p.Bytes())
		require.Equal(t, []netip.Addr{x.client.Addr(), x.tcp.Addr()}, []netip.Addr{src, dst})
		mtu := p.Bytes()[20+4:]
		if src.Is6() {
			mtu = p.Bytes()[40+4:]
		}
		require.EqualValues(t, tunnelMTU, binary.BigEndian.Uint32(mtu))

		gsoPacket := packet(dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: ack, Payload: make([]byte, 20_000), DF: true, Checksum: dprtest.ChecksumPartial}))
		gsoPacket.GSO = dpr.GSO{Type: dpr.GSOTCP4, NeedsCsum: true, Size: 1300}
		require.Equal(t, dpr.ToPeer, b.process(gsoPacket).Verdict, "its segments fit")
	})
	b := newServingHost(t)
	first := b.fromNetwork(dprtest.UDP(dns, client, dprtest.Options{Payload: make([]byte, 3000), ID: 1}))
	require.Equal(t, dpr.ToPeer, first.Verdict)
	rest := b.takeDeferred()
	require.Len(t, rest, 2)
	for _, p := range append(rest, first) {
		b.requireForward(p, "entry")
		require.LessOrEqual(t, p.Len, tunnelMTU)
	}
}

// The entry host transmits replies only for flows that it redirected to the peer that sends them.
func TestEntryHostTransmitsReplies(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		b := newFixture(t, dpr.Config{Control: control.Config{QueryPeers: true}})
		b.requireForward(b.fromNetwork(tcpFrom(x.client, syn, 1000, 0)), "h2")
		b.requireForward(b.fromNetwork(datagram(x.client, 10, dprtest.Options{})), "h2")
		for _, reply := range [][]byte{
			dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: syn | ack, Seq: 9, Ack: 1001, TTL: 63}),
			dprtest.UDP(x.udp, x.client, dprtest.Options{Payload: []byte("reply"), TTL: 63}),
		} {
			p := b.fromPeer("h2", reply)
			requireTransmitted(t, p)
			require.Equal(t, byte(62), hopLimit(p.Bytes()))
			require.Equal(t, dpr.Drop, b.fromPeer("h3", reply).Verdict, "of a peer that does not serve it")
			require.Equal(t, dpr.ToNetwork, b.fromNetwork(reply).Verdict, "from the network")
		}
		elsewhere := netip.AddrPortFrom(x.client.Addr(), 5)
		require.Equal(t, dpr.Drop, b.fromPeer("h2", dprtest.TCP(x.tcp, elsewhere, dprtest.Options{Flags: ack})).Verdict)
		require.EqualValues(t, 3, b.Stats().Drops["unsolicited"])
		require.EqualValues(t, 4, b.Stats().Verdicts[dpr.ToNetwork.String()])
		require.Equal(t, dpr.Drop, b.fromPeer("h2", dprtest.TCP(netip.AddrPortFrom(x.tcp.Addr(), 81), x.client, dprtest.Options{Flags: ack})).Verdict)
		require.EqualValues(t, 1, b.Stats().Drops["not-service"])
		b.choose("self")
		b.fromNetwork(tcpFrom(elsewhere, syn, 1, 0))
		require.Equal(t, dpr.Drop, b.fromPeer("h2", dprtest.TCP(x.tcp, elsewhere, dprtest.Options{Flags: ack})).Verdict, "served here")
	})
}

// No packet loops: a packet from a peer goes to no other peer, whatever its hop limit.
func TestRepliesEndAtTheEntryHost(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		b := newFixture(t, dpr.Config{})
		require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}, {Name: "h3", Addrs: []netip.Addr{own, own6}}}))
		b.fromNetwork(tcpFrom(x.client, syn, 1000, 0))
		last := dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: ack, TTL: 1})
		p := b.fromPeer("h2", last)
		require.Equal(t, dpr.Drop, p.Verdict)
		require.EqualValues(t, 1, b.Stats().Drops["hop-limit"])
		both := newServingHost(t)
		for range 70 {
			require.Equal(t, dpr.Drop, both.fromPeer("other", dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: ack})).Verdict)
		}
	})
}

// The flow follows the server's packets: data opens the connection, a reset ends it.
func TestEntryHostFollowsTheServer(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		b := newFixture(t, dpr.Config{Control: control.Config{QueryPeers: true}})
		reply := func(flags dprtest.Flags, toSeq uint32, n int) dpr.Packet {
			return b.fromPeer("h2", dprtest.TCP(x.tcp, x.client, dprtest.Options{Flags: flags, Seq: 10, Ack: toSeq, Payload: make([]byte, n)}))
		}
		in := func(s flowstate.State) int { return b.Stats().Flows[s] }
		b.fromNetwork(tcpFrom(x.client, syn, 1000, 0))
		reply(syn|ack, 1001, 0)
		require.Equal(t, 1, in(flowstate.Embryonic))
		b.fromNetwork(tcpFrom(x.client, ack, 1001, 0))
		reply(ack, 1001, 0)
		require.Equal(t, 1, in(flowstate.Unconfirmed), "an ACK may be the reply to a forger's")
		reply(ack, 1001, 10)
		require.Equal(t, 1, in(flowstate.Established))
		reply(rstAck, 1001+1<<20, 0)
		require.Equal(t, 1, in(flowstate.Established), "a reset that is not for it")
		reply(rstAck, 1001, 0)
		require.Equal(t, 1, in(flowstate.Closing), "a firewall may have sent it")
		require.Zero(t, b.openFlows("h2", "web"))
		b.fromNetwork(tcpFrom(x.client, ack, 1001, 5))
		require.Equal(t, 1, in(flowstate.Unconfirmed), "the client goes on")
		require.Equal(t, 1, b.openFlows("h2", "web"))
		reply(finAck, 1001, 0)
		require.Equal(t, 1, in(flowstate.Established))
		b.fromNetwork(tcpFrom(x.client, finAck, 1006, 0))
		for range 3 { // a half-closed transfer
			b.advance(3 * time.Minute)
			require.Equal(t, dpr.ToNetwork, reply(ack, 1007, 100).Verdict)
		}
		require.Equal(t, 1, in(flowstate.Closing))

		b.fromNetwork(datagram(x.client, 10, dprtest.Options{}))
		require.Equal(t, 1, in(flowstate.UDPNew))
		b.fromPeer("h2", dprtest.UDP(x.udp, x.client, dprtest.Options{}))
		require.Equal(t, 1, in(flowstate.UDPFlow))
	})
}

// Fragments of a reply pass both hosts. They may reach the entry host in any order.
func TestFragmentsOfReplies(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		frags := dprtest.Fragment(dprtest.UDP(x.udp, x.client, dprtest.Options{Payload: make([]byte, 3000), ID: 7}), 1300)
		serving := newServingHost(t)
		for _, f := range frags {
			serving.requireForward(serving.fromNetwork(f), "entry")
		}
		for _, order := range [][]int{{0, 1, 2}, {1, 2, 0}, {2, 0, 1}} {
			b := newFixture(t, dpr.Config{})
			b.fromNetwork(datagram(x.client, 10, dprtest.Options{}))
			sent := 0
			for _, i := range order {
				for _, p := range append([]dpr.Packet{b.fromPeer("h2", frags[i])}, b.takeDeferred()...) {
					if p.Verdict != dpr.ToEngine {
						requireTransmitted(t, p)
						sent++
					}
				}
			}
			require.Equal(t, 3, sent, "order %v", order)
		}
		b := newFixture(t, dpr.Config{})
		require.Equal(t, dpr.Drop, b.fromPeer("h2", frags[0]).Verdict, "of no flow")
		require.Equal(t, dpr.ToEngine, b.fromPeer("h2", frags[1]).Verdict)
	})
}

// A client may itself be a host of the cluster, and dial from one of its frontends.
func TestFragmentsBetweenHosts(t *testing.T) {
	for name, x := range map[string]struct{ peer, frontends netip.Addr }{"IPv4": {own, vip.Addr()}, "IPv6": {own6, vip6.Addr()}} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, dpr.Config{})
			require.NoError(t, b.SetServices([]dpr.Service{
				{Name: "dns", Proto: dpr.UDP, Port: 53, Addrs: []netip.Addr{x.frontends, x.peer}},
			}))
			require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}, {Name: "h3", Addrs: []netip.Addr{x.peer}}}))
			request := dprtest.UDP(netip.AddrPortFrom(x.peer, 999), netip.AddrPortFrom(x.frontends, 53), dprtest.Options{Payload: make([]byte, 3000), ID: 7})
			for _, f := range dprtest.Fragment(request, 1300) {
				b.requireForward(b.fromNetwork(f), "h2")
			}
			reply := dprtest.UDP(netip.AddrPortFrom(x.frontends, 53), netip.AddrPortFrom(x.peer, 999), dprtest.Options{Payload: make([]byte, 3000), ID: 7})
			for _, f := range dprtest.Fragment(reply, 1300) {
				require.Equal(t, dpr.ToNetwork, b.fromPeer("h2", f).Verdict)
			}
			// The same for a request to h3's own address that h3 redirects to this host.
			redirected := dprtest.UDP(netip.AddrPortFrom(x.frontends, 999), netip.AddrPortFrom(x.peer, 53), dprtest.Options{Payload: make([]byte, 3000), ID: 8})
			for _, f := range dprtest.Fragment(redirected, 1300) {
				require.Equal(t, dpr.ToStack, b.fromPeer("h3", f).Verdict)
			}
		})
	}
}

// An ICMP error from the serving host about a client's packet takes the path of a reply. An error about a reply goes to
// the serving host.
func TestICMPErrorsOfTunnelledFlows(t *testing.T) {
	eachPair(t, func(t *testing.T, x pair) {
		request := datagram(x.client, 10, dprtest.Options{})
		refused := dprtest.PortUnreachable(x.udp.Addr(), request, dprtest.LongQuote)
		serving := newServingHost(t)
		serving.requireForward(serving.fromNetwork(refused), "entry")
		stranger := dprtest.PortUnreachable(x.client.Addr(), request, dprtest.LongQuote)
		require.Equal(t, dpr.ToStack, serving.fromNetwork(stranger).Verdict, "not from the frontend")

		b := newFixture(t, dpr.Config{})
		require.Equal(t, dpr.Drop, b.fromPeer("h2", refused).Verdict, "of no flow")
		b.fromNetwork(request)
		p := b.fromPeer("h2", refused)
		requireTransmitted(t, p)
		require.Equal(t, dpr.Drop, b.fromPeer("h3", refused).Verdict)
		require.EqualValues(t, 2, b.Stats().Drops["unsolicited"])

		reply := dprtest.UDP(x.udp, x.client, dprtest.Options{})
		from := router
		if x.client.Addr().Is6() {
			from = router6
		}
		about := dprtest.TooBig(from, reply, 1300, dprtest.ShortQuote)
		b.requireForward(b.fromNetwork(about), "h2")
		require.Equal(t, dpr.ToStack, serving.fromPeer("entry", about).Verdict)
	})
}

// The MSS of both ends is lowered to what the tunnel carries, and never raised, wherever
// the option is.
func TestSegmentSizes(t *testing.T) {
	nop, mss := byte(1), func(v uint16) []byte { return []byte{2, 4, byte(v >> 8), byte(v)} }
	eachPair(t, func(t *testing.T, x pair) {
		most := uint16(tunnelMTU - 40)
		if x.client.Addr().Is6() {
			most = tunnelMTU - 60
		}
		for name, tt := range map[string]struct {
			options []byte
			want    []byte
		}{
			"1460":           {mss(1460), mss(most)},
			"8960":           {mss(8960), mss(most)},
			"none":           {nil, nil},
			"500":            {mss(500), mss(500)},
			"at an odd byte": {append([]byte{nop}, mss(1460)...), append([]byte{nop}, mss(most)...)},
		} {
			for _, checksum := range []dprtest.Checksum{dprtest.ChecksumValid, dprtest.ChecksumWrong} {
				build := func(from, to netip.AddrPort, flags dprtest.Flags, ttl byte, options []byte) []byte {
					return dprtest.TCP(from, to, dprtest.Options{Flags: flags, Seq: 7, TCPOptions: options, Checksum: checksum, TTL: ttl})
				}
				b := newServingHost(t)
				p := b.fromPeer("entry", build(x.client, x.tcp, syn, 64, tt.options))
				require.Equal(t, dpr.ToStack, p.Verdict)
				require.Empty(t, dprtest.Diff(build(x.client, x.tcp, syn, 64, tt.want), p.Bytes()), "SYN, %s", name)
				p = b.fromNetwork(build(x.tcp, x.client, syn|ack, 64, tt.options))
				b.requireForwardRaw(p, "entry")
				require.Empty(t, dprtest.Diff(build(x.tcp, x.client, syn|ack, 64, tt.want), p.Bytes()), "SYN-ACK, %s", name)

				require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "entry", MTU: tunnelMTU}}))
				in := build(x.client, x.tcp, syn, 64, tt.options)
				p = b.fromPeer("entry", in)
				require.Equal(t, in, p.Bytes(), "the replies do not pass the tunnel")
			}
		}
	})
}

// requireForwardRaw is requireForward for packets that came in with a wrong checksum.
func (b *fixture) requireForwardRaw(p dpr.Packet, peer string) {
	b.t.Helper()
	require.Equal(b.t, dpr.ToPeer, p.Verdict)
	require.Equal(b.t, b.PeerID(peer), p.Peer)
}

func TestICMPErrorsFollowTheFlowTheyQuote(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	b.fromNetwork(tcp(syn, 1000, 0))
	b.fromNetwork(tcpFrom(client6, syn, 1000, 0))
	reply := dprtest.TCP(vip, client, dprtest.Options{Flags: ack, Payload: make([]byte, 1400), DF: true})
	answer6 := dprtest.TCP(vip6, client6, dprtest.Options{Flags: ack, Payload: make([]byte, 1400)})
	for name, data := range map[string][]byte{
		"eight bytes quoted": dprtest.TooBig(router, reply, 1400, 8),
		"padded with zeros":  padded(dprtest.TooBig(router, reply, 1400, 20), 12),
		"all quoted":         dprtest.TooBig(router, reply, 1400, 500),
		"IPv6":               dprtest.TooBig(router6, answer6, 1400, 8),
		"port unreachable":   dprtest.PortUnreachable(client.Addr(), reply, 8),
	} {
		p := b.fromNetwork(data)
		require.Equal(t, dpr.ToPeer, p.Verdict, name)
		require.Equal(t, b.PeerID("h2"), p.Peer)
		require.Equal(t, dpr.ToStack, b.fromPeer("h2", data).Verdict, name)
	}
	require.Equal(t, 2, b.countFlows())

	stranger := netip.MustParseAddrPort("192.0.2.77:1")
	unknown := dprtest.TooBig(router, dprtest.TCP(vip, stranger, dprtest.Options{Flags: ack, DF: true}), 1400, 8)
	require.Equal(t, dpr.ToStack, b.fromNetwork(unknown).Verdict, "a flow of this host's own")
	require.Equal(t, dpr.ToStack, b.fromNetwork(dprtest.TooBig(router, reply, 1400, 2)).Verdict, "too little quoted")
	other := dprtest.TCP(netip.MustParseAddrPort("198.51.100.1:22"), client, dprtest.Options{Flags: ack})
	require.Equal(t, dpr.ToStack, b.fromNetwork(dprtest.TooBig(router, other, 1400, 8)).Verdict, "no service")
	require.Equal(t, dpr.Drop, b.fromPeer("h2", dprtest.TooBig(router, other, 1400, 8)).Verdict)
}

func TestErrorsThatAreNoReplies(t *testing.T) {
	b := newServingHost(t)
	query := dprtest.UDP(netip.AddrPortFrom(own, 4000), dns, dprtest.Options{})
	require.Equal(t, dpr.ToStack, b.fromNetwork(dprtest.PortUnreachable(vip.Addr(), query, 8)).Verdict, "this host is the client")

	stray := dprtest.ICMP(vip.Addr(), router, 3, 3, 0, dprtest.Options{Payload: datagram(client, 0, dprtest.Options{})})
	require.Equal(t, dpr.ToNetwork, b.fromNetwork(stray).Verdict, "it does not go to the client")

	query = dprtest.UDP(client, netip.AddrPortFrom(vip.Addr(), 54), dprtest.Options{})
	require.Equal(t, dpr.Drop, b.fromPeer("entry", dprtest.PortUnreachable(vip.Addr(), query, 8)).Verdict, "no service")
}
