package node

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/lb"
)

// A router starts, and has not probed its peers yet. They have eight flows each.
func TestNewRouterSpreadsFlowsOnlyIfItsHostIsEmpty(t *testing.T) {
	for ownFlows, spreads := range map[uint32]bool{0: true, 8: false, 7: false} {
		snap := &lb.Snapshot{Hosts: []lb.Host{
			{ID: "h1", Weight: 1, Conns: ownFlows, Flags: lb.Local},
			{ID: "h2", Weight: 1, Conns: 8, Flags: lb.Unhealthy},
			{ID: "h3", Weight: 1, Conns: 8, Flags: lb.Unhealthy},
		}}
		outcome := &checks.Outcome{HasMovableFlows: true, Verdicts: make([]eligibility.Verdict, 3), ReleasesUnreplied: make([]bool, 3)}
		var returns udpReturns
		returns.beginRound()
		returns.observe("logs", snap, outcome)
		require.Equal(t, spreads, len(returns.due) > 0, "with %d flows", ownFlows)
	}
}
