package sim

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// TestOneQueue checks the single queue against a formula, and against a single host with as
// many slots, which is equivalent.
func TestOneQueue(t *testing.T) {
	skip.Long(t, "it simulates many clients")
	t.Parallel()
	sc := Scenario{Hosts: 5, Slots: 4, Load: 0.9, Length: 30_000}
	r, err := OneQueue(sc)
	require.NoError(t, err)
	require.InEpsilon(t, 1+erlangC(20, 0.9)/(20*0.1), r.Mean, 0.03, "M/M/20")
	sc.Hosts, sc.Slots, sc.Policy = 1, 20, "stay"
	one := run(t, sc)
	require.Equal(t, one.Finished, r.Finished)
	require.InDelta(t, one.Mean, r.Mean, 1e-6)
	require.Equal(t, one.P99, r.P99)
}

// TestSpeeds checks that a host that gets slower serves less, and that the single queue
// prefers the faster hosts.
func TestSpeeds(t *testing.T) {
	sc := Scenario{Hosts: 2, Slots: 8, Load: 0.6, Length: 2000, Policy: "stay", Events: []Event{{At: 500, Host: 1, What: "speed", Speed: 0.5}}}
	alone := run(t, sc)
	require.Greater(t, last(alone).Max, 500.0, "one host has more than it can serve")
	together, err := OneQueue(sc)
	require.NoError(t, err)
	require.Less(t, together.P99, 9.5, "twice the 99th percentile of the service times and a little")
	sc.Sharing, sc.Slots, sc.Load = true, 0, 0.4
	require.InEpsilon(t, 1/0.6, run(t, Scenario{Hosts: 2, Sharing: true, Load: 0.4, Length: 2000, Policy: "stay"}).Mean, 0.1, "before")
	require.InEpsilon(t, (1/0.6+(2/0.2+1/0.6)/2*3)/4, run(t, sc).Mean, 0.2, "a quarter of the time as before, then one at half the speed")
}

// TestArrivals checks that a real cluster gets the same connections as the simulator, whatever the policy.
func TestArrivals(t *testing.T) {
	sc := Scenario{Hosts: 3, Load: 0.5, Length: 300, Warm: -1, Policy: "stay", Entry: "resolvers:n=5", Crowd: Crowd{At: 10, For: 20, Times: 2}}
	arrivals, err := sc.Arrivals()
	require.NoError(t, err)
	n := 0
	for a := range arrivals {
		n++
		require.Less(t, a.Entry, 3)
	}
	require.EqualValues(t, run(t, sc).Arrived, n)
	sc.Policy = "random"
	require.EqualValues(t, run(t, sc).Arrived, n)
	sc.Hosts = -1
	_, err = sc.Arrivals()
	require.ErrorContains(t, err, "hosts: -1")
}
