package catalogue

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

func small(strategy string) Scenario {
	return Scenario{
		Strategy: strategy, Seed: 1, Hosts: []Host{{2, 40, 20}, {2, 14, 54}}, Titles: 90, Zipf: 0.8, Load: 0.9,
		Session: 45, Patience: 5, Copy: 5, Drift: 0.02, Hits: 4, Report: 0.01, Notice: 0.02, Days: 3, Warm: 1,
	}
}

func run(t *testing.T, sc Scenario) Result {
	t.Helper()
	r, err := Run(context.Background(), sc)
	require.NoError(t, err)
	return r
}

// All strategies get the same viewers, and the plan loses the fewest.
func TestPlanLosesLeast(t *testing.T) {
	skip.Long(t, "it simulates many clients")
	t.Parallel()
	best := run(t, small("plan"))
	require.Less(t, best.LostShare(), 0.1)
	for _, name := range Strategies() {
		r := run(t, small(name))
		require.Equal(t, best.Viewers, r.Viewers)
		if name != "plan" {
			require.Less(t, best.LostShare(), r.LostShare(), name)
		}
	}
}

// With room for everything, and half the viewers, nobody is lost, and nobody waits once
// everything is copied.
func TestRoomForAll(t *testing.T) {
	t.Parallel()
	sc := small("P1")
	sc.Hosts, sc.Titles, sc.Load = []Host{{3, 30, 50}}, 30, 0.4
	r := run(t, sc)
	require.Greater(t, r.Viewers, 1000)
	require.Zero(t, r.Lost)
	require.Zero(t, r.MeanWait)
	require.Equal(t, r, run(t, sc), "a run can be repeated")
}

func TestBadScenarios(t *testing.T) {
	for want, change := range map[string]func(*Scenario){
		"strategy":       func(sc *Scenario) { sc.Strategy = "P5" },
		"titles is 0":    func(sc *Scenario) { sc.Titles = 0 },
		"warm is 3":      func(sc *Scenario) { sc.Warm = 3 },
		"hosts is empty": func(sc *Scenario) { sc.Hosts = nil },
		"hosts[0]":       func(sc *Scenario) { sc.Hosts = []Host{{}} },
	} {
		sc := small("P1")
		change(&sc)
		_, err := Run(context.Background(), sc)
		require.ErrorContains(t, err, want)
	}
	_, err := new(Study).Scenarios()
	require.ErrorContains(t, err, "cases")
}
