package bpf

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/enginectl"
)

// natPort returns the port that stands for a flow.
func (k *runner) natPort(t *testing.T, proto dpr.Proto, client, frontends netip.AddrPort) uint16 {
	t.Helper()
	var f datapathFlow
	key := keyOf(&enginectl.Flow{Proto: proto, FlowKey: dpr.FlowKey{Client: client, Frontend: frontends}})
	require.NoError(t, k.progs.objects.Flows.Lookup(&key, &f))
	return htons(uint16(f.NatPort))
}

// Packets to and from NAT backends get other addresses and ports, and
// are valid afterwards.
func translatedPackets(t *testing.T, k *runner, s testAddrs) {
	defer k.install(t, s, natBackend)()
	server := s.backend()
	own := netip.AddrPortFrom(s.own.Addr(), k.natPort(t, dpr.TCP, s.client, s.own))
	ownGame := netip.AddrPortFrom(s.own.Addr(), k.natPort(t, dpr.UDP, s.client, s.game))
	require.GreaterOrEqual(t, own.Port(), uint16(61000))
	noChecksum, last := data, data
	noChecksum.Checksum, last.TTL = dprtest.ChecksumZero, 1
	inner := k.segmentSize(s, dpr.L2)
	clamped := syn
	clamped.MSS = min(syn.MSS, inner)
	router := s.peer[dpr.L2].Addr()
	zero := dprtest.Options{Seq: 1, Payload: []byte{0, 0}} // in TCP, 0 is a checksum like any other
	b := dprtest.TCP(s.client, s.own, zero)
	copy(zero.Payload, b[len(b)-6:])

	list := []packetCase{
		{"SYN", dprtest.TCP(s.client, s.own, syn), "redirect, offloaded", dprtest.TCP(own, server, withLowerTTL(clamped))},
		{"SYN and ACK", dprtest.TCP(server, own, accept), "redirect, to client", dprtest.TCP(s.own, s.client, withLowerTTL(dprtest.Options{Flags: accept.Flags, MSS: clamped.MSS}))},
		{"segment", dprtest.TCP(s.client, s.own, data), "redirect, offloaded", dprtest.TCP(own, server, withLowerTTL(data))},
		{"segment back", dprtest.TCP(server, own, data), "redirect, to client", dprtest.TCP(s.own, s.client, withLowerTTL(data))},
		{"headers between", dprtest.TCP(s.client, s.own, withOptions(s, data)), "redirect, offloaded", dprtest.TCP(own, server, withLowerTTL(withOptions(s, data)))},
		{"headers between, back", dprtest.TCP(server, own, withOptions(s, data)), "redirect, to client", dprtest.TCP(s.own, s.client, withLowerTTL(withOptions(s, data)))},
		{"datagram", dprtest.UDP(s.client, s.game, data), "redirect, offloaded", dprtest.UDP(ownGame, server, withLowerTTL(data))},
		{"datagram back", dprtest.UDP(server, ownGame, data), "redirect, to client", dprtest.UDP(s.game, s.client, withLowerTTL(data))},
		{"checksum 0", dprtest.TCP(s.client, s.own, zero), "redirect, offloaded", dprtest.TCP(own, server, withLowerTTL(zero))},
		{"fragment back", segmentFragments(server, own, data)[0], "redirect, captured other", nil},
		{"last hop", dprtest.TCP(s.client, s.own, last), "redirect, captured other", nil},
		{"last hop back", dprtest.TCP(server, own, last), "drop", nil},
		{"of another server", dprtest.TCP(netip.AddrPortFrom(server.Addr(), 8081), own, data), "pass, not service", nil},
		{"error about a reply", dprtest.TooBig(router, dprtest.TCP(s.own, s.client, data), 1280, dprtest.ShortQuote),
			"redirect, offloaded", afterHop(dprtest.TooBig(own.Addr(), dprtest.TCP(server, own, data), 1280, dprtest.ShortQuote))},
		{"error on the way to the server", dprtest.TooBig(router, dprtest.TCP(own, server, data), 1280, dprtest.ShortQuote),
			"redirect, to client", afterHop(dprtest.TooBig(s.own.Addr(), dprtest.TCP(s.client, s.own, data), 1280, dprtest.ShortQuote))},
	}
	if s.own.Addr().Is4() {
		list = append(list,
			packetCase{"without sum", dprtest.UDP(s.client, s.game, noChecksum), "redirect, offloaded", dprtest.UDP(ownGame, server, withLowerTTL(noChecksum))},
			packetCase{"without sum, back", dprtest.UDP(server, ownGame, noChecksum), "redirect, to client", dprtest.UDP(s.game, s.client, withLowerTTL(noChecksum))})
	}
	k.check(t, k.progs.objects.Ingress, list)
}

// A client that a server has refused may try again from the same port, and may be sent to
// another server. Late packets from the first one do not belong to the new connection.
func refusedByBackend(t *testing.T, k *runner, s testAddrs) {
	defer k.install(t, s, natBackend)()
	key := tcpKey(dpr.FlowKey{Client: s.client, Frontend: s.own})
	opening := lookUp[datapathFlow](t, k.progs.objects.Flows, &key)
	opening.State, opening.ClientSeq = flowOpening, 1000
	require.NoError(t, k.progs.objects.Flows.Put(&key, &opening))
	server := s.backend()
	first := netip.AddrPortFrom(s.own.Addr(), k.natPort(t, dpr.TCP, s.client, s.own))
	refusal := dprtest.Options{Flags: dprtest.RST | dprtest.ACK, Ack: 1001}
	try := func(seq uint32) []byte {
		return dprtest.TCP(s.client, s.own, dprtest.Options{Flags: dprtest.SYN, Seq: seq})
	}
	run := func(b []byte) string {
		verdict, _ := k.run(t, k.progs.objects.Ingress, b)
		return verdict
	}
	require.Equal(t, "redirect, captured other", run(try(1000)), "the engine sees a repeat")
	require.Equal(t, "redirect, captured other", run(dprtest.TCP(server, first, refusal)))
	require.Equal(t, "redirect, captured SYN", run(try(5000)), "the engine chooses again")

	f := enginectl.Flow{Service: "web", Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: s.client, Frontend: s.own}, Peer: l2Peer, ISN: 5000}
	known, ok := k.flows.Install(&f)
	require.True(t, ok)
	require.False(t, known)
	require.Equal(t, l2Peer, f.Peer)
	require.Equal(t, "redirect, captured other", run(try(5000)))
	require.Equal(t, "pass, not service", run(dprtest.TCP(server, first, refusal)))
}
