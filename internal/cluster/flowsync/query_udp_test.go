package flowsync

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/rpc"
)

// A peer of an earlier release can never confirm a UDP flow, while one that has failed to respond may do so next time.
func TestUDPFlowEndsIfItsPeerLacksTheQuery(t *testing.T) {
	for failure, kept := range map[error]int{errors.ErrUnsupported: 0, context.DeadlineExceeded: 1} {
		f := newFixture(t)
		f.call = func(_ context.Context, _ rpc.Target, path string, _, _ any) error {
			require.Equal(t, PathUDPStates, path)
			return failure
		}
		q := control.FlowQuery{Client: client, Frontend: web, Peer: f.peerID("b"), IsUDP: true}
		require.True(t, f.engine.AddFlow(dpr.Flow{Proto: dpr.UDP, FlowKey: q.FlowKey, State: flowstate.UDPNew, Peer: "b"}, time.Now()))
		f.Query(t.Context(), b, []control.FlowQuery{q})
		require.Equal(t, kept, f.engine.Stats().Flows[flowstate.UDPNew], failure)
	}
}

func TestUDPQueryNeedsAllIdleTimes(t *testing.T) {
	_, err := newFixture(t).LookUpUDPStates(t.Context(), "b", UDPQuery{Flows: make(Keys, 2), IdleMillis: []int64{1}})
	require.ErrorContains(t, err, "2 flows with 1 idle times")
}
