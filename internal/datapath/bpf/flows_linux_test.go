package bpf

import (
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A flow replaces one on the same ports if that is over, or if it corrects a decision that nobody has confirmed.
func TestWhichFlowGetsThePorts(t *testing.T) {
	r := newRig(t).start(member(linked), member(tunnelled))
	for i, tt := range []struct {
		was      uint32
		state    dpr.FlowState
		peer     dpr.PeerID
		replaces bool
	}{
		{flowOpening, dpr.Established, tunnelled, true},
		{flowOpening, dpr.Established, linked, false},
		{flowOpening, dpr.Embryonic, tunnelled, false},
		{flowOpen, dpr.Established, tunnelled, false},
		{flowOver, dpr.Embryonic, tunnelled, true},
	} {
		f := r.flow(uint16(i), tt.peer)
		f.State = tt.state
		require.NoError(t, r.datapath.flows.add(new(keyOf(f)), &datapathFlow{State: tt.was, Peer: r.flows.slots[target{peer: linked}]}))
		known, ok := r.flows.Install(f)
		require.Equal(t, []bool{!tt.replaces, true, tt.replaces}, []bool{known, ok, f.Peer == tunnelled}, i)
	}
}

func TestFullMapOfFlows(t *testing.T) {
	r := newRig(t)
	r.config.MaxFlows = flowBatch + 1
	r.start(member(linked), member(plain))
	require.Equal(t, uint32(flowBatch+1), r.datapath.objects.Flows.MaxEntries())
	for i := range uint16(flowBatch) {
		require.True(t, r.carries(r.flow(i, linked)))
	}
	require.True(t, r.carries(r.flow(flowBatch, 0)))
	require.False(t, r.flows.Find(r.flow(flowBatch, 0)), "no peer serves it")
	require.False(t, r.carries(r.flow(9999, linked)))
	require.False(t, r.carries(r.flow(9999, plain)))
	require.Len(t, r.flows.sessions.resting, 1, "the port is given back")

	all := slices.Collect(r.flows.Flows())
	require.Len(t, all, flowBatch+1)
	for _, f := range all {
		require.Equal(t, "web", f.Service)
		have := lookUp[datapathFlow](t, r.datapath.objects.Flows, new(keyOf(&f)))
		r.flows.Delete(&f)
		r.flows.forget(new(keyOf(&f)), &have) // as if another goroutine had been faster
	}
	require.Zero(t, r.flows.Counters("1", "web").Open.Load())
	require.Len(t, r.flows.sessions.resting, 1)
	require.Zero(t, r.datapath.flows.size())
	require.True(t, r.carries(r.flow(2, plain)))
	require.Len(t, r.flows.sessions.resting, 1, "a port that is in use does not rest")
	sharing := r.flow(2+uint16(len(r.datapath.flows.filter)), linked)
	require.False(t, r.datapath.flows.find(new(keyOf(sharing)), new(datapathFlow)))
	require.False(t, r.flows.Find(sharing))
	require.Equal(t, linked, sharing.Peer, "it is left as it was")

	f := slices.Collect(r.flows.Flows())[0]
	r.flows.close()
	require.False(t, r.flows.Find(&f))
	require.Empty(t, slices.Collect(r.flows.Flows()))
	r.flows.Delete(&f)
	require.NotZero(t, r.datapath.flows.size(), "after close nothing touches the map")
}

// The map is nil here, so any use of it panics.
func TestEmptyFilterSavesSystemCalls(t *testing.T) {
	m := newFlowMap(&flowTable{filter: make([]atomic.Uint32, 4)}, nil, nil, nil, nil)
	m.setHosts(map[uint32]slotHost{}, map[target]uint32{})
	require.False(t, m.Find(new(tracking.Flow)))
	require.Empty(t, slices.Collect(m.Flows()))
}

func TestAllNATPortsAreUsed(t *testing.T) {
	r := newRig(t)
	r.config.NAT.First, r.config.NAT.Last = 7, 8
	s, server := r.start().flows.sessions, r.config.Node
	var ports []uint16
	for range 2 {
		port, err := s.take(server, &datapathFlowKey{Protocol: protocolUDP})
		require.NoError(t, err)
		ports = append(ports, netOrder(uint16(port)))
	}
	require.ElementsMatch(t, []uint16{7, 8}, ports)
	_, err := s.take(server, &datapathFlowKey{Protocol: protocolUDP})
	require.ErrorIs(t, err, errNoPort)
	s.release(server, protocolUDP, uint32(netOrder(7)))
	require.Empty(t, s.resting, "a UDP port is free at once")
}

func TestFlowsKeepTheirStateAndHost(t *testing.T) {
	r := newRig(t).start(member(linked))
	for state, proto := range map[dpr.FlowState]dpr.Proto{
		dpr.Embryonic: dpr.TCP, dpr.Established: dpr.TCP, dpr.Closing: dpr.TCP, dpr.UDPNew: dpr.UDP, dpr.UDPFlow: dpr.UDP,
	} {
		for _, peer := range []dpr.PeerID{0, linked} {
			f := r.flow(1, peer)
			f.State, f.Proto = state, proto
			require.True(t, r.carries(f))
			have := lookUp[datapathFlow](t, r.datapath.objects.Flows, new(keyOf(f)))
			require.Equal(t, state == dpr.Embryonic || state == dpr.UDPNew, have.State == flowOpening, state)
			got, known := r.flows.carried(new(keyOf(f)), &have)
			require.Equal(t, []any{true, state, peer}, []any{known, got.State, got.Peer})
			r.flows.Delete(&got)
		}
	}
}

func TestTCPPortsRestForAMinute(t *testing.T) {
	s, now := newRig(t).start().flows.sessions, uint32(0)
	s.seconds = func() uint32 { return now }
	s.rest(datapathSessionKey{Protocol: protocolTCP})
	for _, now = range []uint32{59, 60} {
		require.Len(t, s.resting, 1)
		s.expire()
	}
	require.Empty(t, s.resting)
}
