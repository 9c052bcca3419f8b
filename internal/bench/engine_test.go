package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/flowstate"
)

func TestEngineKnowsAllFlows(t *testing.T) {
	const flows = 500
	e, err := newEngine(2*flows, firstPeerPolicy{})
	require.NoError(t, err)
	defer e.Close()
	e.fill(flows)
	order := randomFlows(flows)
	for _, batch := range []int{1, 32, 64} {
		before := e.Control().Stats()
		r := e.withBatches(batch, dprtest.ACK)
		for i := range 64 {
			r.run(&order[i])
		}
		after := e.Control().Stats()
		require.Equal(t, uint64(64*32), after.Verdicts[dpr.ToPeer.String()]-before.Verdicts[dpr.ToPeer.String()])
		require.Equal(t, flows, after.Flows[flowstate.Established])
		require.Zero(t, after.Unknown)
	}
}
