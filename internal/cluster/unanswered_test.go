package cluster_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// An alert must tell a machine that is off from one that serves without a router, whatever the quorum says.
func TestUnanswered(t *testing.T) {
	for _, tt := range []struct {
		name     string
		silent   set
		isOn     bool
		hasState cluster.State
	}{
		{name: "a host is off", silent: only(1), hasState: cluster.Dead},
		{name: "a majority is off", silent: only(1) | only(2), hasState: cluster.Suspect},
		{name: "a host has no router", silent: only(1), isOn: true, hasState: cluster.Dead},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b := newSettledHarness()
			b.step(0, cluster.Event{Kind: cluster.Verify, Peer: "b", Report: &reports.Report{ID: "b", Incarnation: 1}, OK: true}) // it pins nothing
			require.False(t, b.out.Peer("b").Unanswered)

			b.silent = tt.silent
			b.respond = func(e *cluster.Event) {
				if e.Kind == cluster.Ping {
					e.OK = tt.isOn
					e.Refused = tt.isOn
				}
			}
			b.run(100)
			require.Equal(t, tt.hasState, b.out.Peer("b").State)
			require.Equal(t, !tt.isOn, b.out.Peer("b").Unanswered)
		})
	}
}
