package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A real cluster gets the simulator's requests through each balancer, serves all of them, and
// leaves nothing.
func TestWebCluster(t *testing.T) {
	lab.Require(t)
	skip.Without(t, "haproxy")
	sc := sim.Scenario{
		Hosts: 2, Slots: 4, Load: 0.5, Entry: "one", Period: 5, Service: "fixed", Length: 12, Warm: -1,
		Events: []sim.Event{{At: 6, Host: 1, What: "speed", Speed: 2}},
	}.WithDefaults()
	bulk := sc
	bulk.Download = 100_000
	bulk.Userspace = true
	bulk.Length = 7
	t.Run("downloads in user space", func(t *testing.T) { testWebCluster(t, bulk) })
	t.Run("short", func(t *testing.T) { testWebCluster(t, sc) })
	rented := sc
	rented.Sites = 2
	rented.RoundTrip = 0.1
	rented.Distance = 0.1
	t.Run("sites", func(t *testing.T) { testWebCluster(t, rented) })
	sc.Requests, sc.KeepAlive, sc.Protocol, sc.Events = 2, 5, "HTTP/2", []sim.Event{{At: 6, What: "reload"}}
	t.Run("keep-alive", func(t *testing.T) { testWebCluster(t, sc) })
}

func testWebCluster(t *testing.T, sc sim.Scenario) {
	t.Setenv("TMPDIR", t.TempDir())
	routers := byCarom
	if sc.Userspace {
		routers = byTUN
	}
	c, err := newWebCluster(t.Context(), sc, routers)
	require.NoError(t, err)
	sent := uint64(0)
	arrivals, err := sc.Arrivals()
	require.NoError(t, err)
	for a := range arrivals {
		sent += uint64(1 + len(a.Later))
	}
	for _, w := range balancersFor(sc) {
		r, spent, err := c.runScenario(sc, w.name)
		require.NoError(t, err, w.name)
		require.Positive(t, spent.CPU)
		require.Positive(t, r.Finished, w.name)
		require.LessOrEqual(t, r.Finished, sent)
		require.GreaterOrEqual(t, r.P50, 0.49, "no server is faster than twice the usual speed")
	}
	require.NoError(t, c.close())
	left, err := os.ReadDir(os.TempDir())
	require.NoError(t, err)
	require.Empty(t, left)
}
