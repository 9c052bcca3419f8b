package memnet

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/resource"
)

// Clients dial three hosts in turn, between two reports. Only load notices tell a host that the others are as busy.
func TestEvenClientsAreNotShuffled(t *testing.T) {
	redirects := func(policy lb.Policy) (redirected int) {
		unserved := 0
		runTestbed(t, func(_ *machine, cfg *node.Config) { cfg.Services[0].Policy = policy }, func(c *testbed) {
			for _, entry := range slices.Repeat(c.machines, 7) {
				if server := c.findServer(entry, 5*time.Millisecond); server == nil {
					unserved++
				} else if server != entry {
					redirected++
				}
			}
		})
		require.Zero(t, unserved)
		return redirected
	}
	require.Zero(t, redirects(nil))
	require.Positive(t, redirects(policies.PowerOfD{}), "the control uses only reports")
}

// Lasting clients dial the first host, each after the watches of the previous choice have expired.
func TestRareClientsGetAHostEach(t *testing.T) {
	for name, tt := range map[string]struct {
		policy lb.Policy
		drains bool // the first host does
		isEven bool
	}{
		"the default policy":            {isEven: true},
		"the entry host drains":         {drains: true, isEven: true},
		"the control uses only reports": {policy: policies.PowerOfD{}},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			hosts, clients := 3, 3
			if tt.drains {
				hosts, clients = 6, 5 // Among so many peers, the better of two is seldom the best.
			}
			c := newTestbed(t, hosts)
			c.configure = func(_ *machine, cfg *node.Config) { cfg.Services[0].Policy = tt.policy }
			c.run(func() {
				<-time.After(5 * time.Second)
				if tt.drains {
					c.machines[0].node.Drain(node.StopServing)
					<-time.After(time.Second)
				}
				served := map[*machine]bool{}
				for range clients {
					served[c.findServer(c.machines[0], 4*time.Second)] = true
				}
				require.False(t, served[nil], "a client was not served")
				require.Equal(t, tt.isEven, len(served) == clients, "%d hosts serve", len(served))
			})
		})
	}
}

// Clients dial the first of three hosts. The second has no connections, but its program says that it is busy.
func TestProgramsReportTheirLoad(t *testing.T) {
	for name, report := range map[string]func(cfg *node.Config, percent int){
		"by a function": func(cfg *node.Config, percent int) { cfg.Services[0].Load = func() int { return percent } },
		"by a named resource": func(cfg *node.Config, percent int) {
			cfg.Services[0].Policy, cfg.Resources = policies.ResourceLoad{D: policies.AllHosts}, resource.NewRegistry()
			meter := func(time.Time) (resource.Use, error) { return resource.Use{Used: float64(percent), Capacity: 100}, nil }
			require.NoError(t, cfg.Resources.Add(resource.Resource{Name: "workers", Meter: resource.MeterFunc(meter)}))
		},
	} {
		served := func(percents ...int) (second, third int) {
			runTestbed(t, func(m *machine, cfg *node.Config) {
				cfg.Services[0].Policy = nil
				report(cfg, percents[m.number])
			}, func(c *testbed) {
				by := map[*machine]int{}
				for range 12 {
					by[c.findServer(c.machines[0], 5*time.Millisecond)]++
				}
				second, third = by[c.machines[1]], by[c.machines[2]]
			})
			return second, third
		}
		second, third := served(10, 90, 9)
		require.Zero(t, second, name)
		require.Positive(t, third, name)
		second, _ = served(10, 9, 9)
		require.Positive(t, second, "%s: the control", name)
	}
}
