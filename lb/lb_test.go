package lb

import (
	"math"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEstimate(t *testing.T) {
	var live atomic.Int32
	for _, tt := range []struct {
		name             string
		conns            uint32
		live, then, want int64
		noLive           bool
	}{
		{name: "the counter wrapped", conns: 7, live: math.MinInt32 + 1, then: math.MaxInt32 - 1, want: 10},
		{name: "as reported", conns: 7, want: 7},
		{name: "three sent since", conns: 7, live: 5, then: 2, want: 10},
		{name: "two ended since", conns: 7, live: 2, then: 4, want: 5},
		{name: "never negative", conns: 1, live: -3, then: 4, want: 0},
		{name: "own host counts by Live alone", live: 9, want: 9},
		{name: "largest count", conns: 1<<32 - 1, live: 1, want: 1 << 32},
		{name: "no correction", conns: 7, then: 4, noLive: true, want: 7},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := Host{Conns: tt.conns, Live: GaugeOf(&live), LiveAtReport: int32(tt.then)}
			live.Store(int32(tt.live))
			if tt.noLive {
				h.Live = Gauge{}
			}
			require.Equal(t, tt.want, h.Estimate())
		})
	}
}

func TestEligible(t *testing.T) {
	require.True(t, (&Host{Weight: 1}).Eligible())
	require.True(t, (&Host{Weight: 1, Flags: Local}).Eligible())
	require.False(t, (&Host{}).Eligible(), "weight 0")
	for _, f := range []Flags{Draining, Stale, Unhealthy} {
		require.False(t, (&Host{Weight: 1, Flags: Local | f}).Eligible(), f)
	}
}

type plain struct{ Policy }

type wrapper struct{ Policy }

func (w wrapper) Validate() error { return Validate(w.Policy) }

func TestValidateFindsMissingPolicies(t *testing.T) {
	for _, p := range []Policy{plain{}, &plain{}, wrapper{plain{}}} {
		require.NoError(t, Validate(p))
	}
	for _, p := range []Policy{nil, (*plain)(nil), wrapper{}} {
		require.ErrorContains(t, Validate(p), "nil")
	}
}
