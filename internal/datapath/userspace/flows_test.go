package userspace

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/steer"
)

// answeringTuples is a kernel that has noted UDP flows.
type answeringTuples struct {
	*countingTuples
	answered []dpr.FlowKey
}

func (a *answeringTuples) Answered() ([]dpr.FlowKey, error) { return a.answered, nil }

func TestInheritingOneFlowMoreThanFits(t *testing.T) {
	const maxFlows = 16
	frontend := netip.MustParseAddrPort("192.0.2.2:53")
	flow := func(i uint16) dpr.FlowKey {
		return dpr.FlowKey{Client: netip.AddrPortFrom(netip.MustParseAddr("192.0.2.1"), 5000+i), Frontend: frontend}
	}
	inherit := func(kernel TupleSet) (flows []dpr.FlowKey) {
		d := NewFlows(kernel, nil, socketsAt{})
		require.NoError(t, d.Load())
		e, err := d.NewEngine(dpr.Config{MaxFlows: maxFlows, Services: []dpr.Service{{Name: "dns", Proto: dpr.UDP, Port: 53, Addrs: []netip.Addr{frontend.Addr()}}}})
		require.NoError(t, err)
		defer e.Close()
		d.Restore(nil)
		d.adoptAnswered()
		for f := range e.Flows() {
			flows = append(flows, f.FlowKey)
		}
		return flows
	}
	kernel := &answeringTuples{countingTuples: &countingTuples{has: map[steer.Tuple]uint32{}}}
	for i := range uint16(maxFlows/2 + 1) {
		kernel.answered = append(kernel.answered, flow(i))
	}
	require.ElementsMatch(t, kernel.answered[1:], inherit(kernel), "flows that need no router get only UDP's share")

	kernel.answered = nil
	earlier := newJournal(kernel, nil, nil)
	for i := range uint16(maxFlows + 1) {
		require.True(t, earlier.Claim(dpr.FlowRecord{Proto: dpr.UDP, FlowKey: flow(i), Inner: flow(100 + i)}))
	}
	require.Len(t, inherit(kernel), maxFlows+1, "no translated flow is lost")
}
