package memnet

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb/policies"
)

// These tests have few connections, but kernels that are as slow, or tables that are as full, as with a million.

// awaitTakeover returns how long it takes until a machine has taken over another, or the limit.
func (c *testbed) awaitTakeover(limit time.Duration) time.Duration {
	began := time.Now()
	for ; time.Since(began) < limit; time.Sleep(50 * time.Millisecond) {
		if slices.ContainsFunc(c.machines, (*machine).isStandby) {
			return time.Since(began)
		}
	}
	return limit
}

// setListingTime changes how long all kernels take to list their flows.
func (c *testbed) setListingTime(d time.Duration) {
	for _, m := range c.machines {
		m.listingTime.Store(int64(d))
	}
}

func TestSlowListingsSurviveARestartAndADeath(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	var takeover time.Duration
	log := requireSurvival(t, func(c *testbed, a *machine) {
		c.servedBy(a, c.machines[1:]...)
		c.setListingTime(3 * time.Second)
		for _, m := range c.machines {
			m.stopRouter()
			m.startRouter()
			time.Sleep(4 * time.Second)
		}
		time.Sleep(15 * time.Second)
		a.powerOff()
		takeover = c.awaitTakeover(time.Minute)
		time.Sleep(35 * time.Second)
	})
	require.Less(t, takeover, 5*time.Second, log)
	require.NotContains(t, log, "does not respond to queries")
}

// The peer reports, but never finishes a listing. It delays a takeover by 2 s, and its port is not blamed.
func TestAPeerWhoseListingHangs(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	var takeover time.Duration
	var slow []string
	log := requireSurvival(t, func(c *testbed, a *machine) {
		c.setListingTime(40 * time.Second)
		a.powerOff()
		takeover = c.awaitTakeover(time.Minute)
		time.Sleep(25 * time.Second)
		slow = statusOf(c.standby().node).SyncSlow
		c.setListingTime(0)
		time.Sleep(20 * time.Second)
	})
	require.Less(t, takeover, 5*time.Second, log)
	require.Len(t, slow, 1, log)
	require.Contains(t, log, "give its router more processor time")
	require.NotContains(t, log, "open its TCP port")
}

// Without a standby, the peers reset the connections that were dialled at a dead host. They go on working meanwhile.
func TestALongAbortHoldsUpNothing(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	var deadDuring []string
	var orphan *session
	var ended string
	runTestbed(t, func(_ *machine, cfg *node.Config) { cfg.NoTakeover = true }, func(c *testbed) {
		a, b := c.machines[0], c.machines[1]
		c.servedBy(a, b)
		orphan = c.sessions[len(c.sessions)-1]
		b.abortTime.Store(int64(15 * time.Second))
		a.powerOff()
		time.Sleep(30 * time.Second)
		c.machines[2].stopRouter()
		c.machines[2].startRouter()
		time.Sleep(5 * time.Second)
		deadDuring = statusOf(b.node).Dead
		c.servedBy(b, c.machines[2])
		time.Sleep(10 * time.Second)
		b.abortTime.Store(0)
		orphan.mu.Lock()
		defer orphan.mu.Unlock()
		ended = orphan.broken
	})
	require.Equal(t, []string{"a"}, deadDuring)
	require.Contains(t, ended, "reset", "the reset must still come from the dead host's address")
}

// A host reboots, and responds to its peer's routine queries before that peer has one of its reports. The flows are then
// gone from the peer's table, but their clients, who only read, still need a reset.
func TestIdleClientsAreResetIfAQueryFindsTheRebootFirst(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	for name, reportsAreLate := range map[string]bool{"late reports": true, "the control": false} {
		t.Run(name, func(t *testing.T) {
			var lost, waiting int
			var queryCameFirst bool
			log := runTestbed(t, nil, func(c *testbed) {
				a, b := c.machines[0], c.machines[1]
				for range 30 {
					c.open(a, 's')
					time.Sleep(10 * time.Millisecond)
				}
				time.Sleep(10 * time.Second)
				b.powerOff()
				time.Sleep(3 * time.Second)
				b.boot()
				if !reportsAreLate {
					b.startRouter()
				} else {
					restore := c.begin(&event{Kind: reportsBlocked, Host: a.number}, a)
					b.startRouter()
					queryCameFirst = await(time.Minute, func() bool { return statusOf(a.node).FlowQueries.Gone > 0 })
					restore()
				}
				time.Sleep(30 * time.Second)
				for _, s := range c.sessions {
					s.mu.Lock()
					if s.by == b {
						lost++
						if s.broken == "" {
							waiting++
						}
					}
					s.mu.Unlock()
				}
			})
			require.Equal(t, reportsAreLate, queryCameFirst, log)
			require.Positive(t, lost, log)
			require.Zero(t, waiting, log)
		})
	}
}

// runTestbed runs a scenario on three hosts that have joined, and returns their log.
func runTestbed(t *testing.T, configure func(*machine, *node.Config), scenario func(*testbed)) (log string) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 3)
		c.configure = configure
		c.run(func() {
			time.Sleep(5 * time.Second)
			scenario(c)
		})
		log = c.log.text.String()
	})
	return log
}

// openAtEach opens n sessions at each machine.
func (c *testbed) openAtEach(n int) {
	for range n {
		for _, m := range c.machines {
			c.open(m, 'e')
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// Each table has 50 entries. A standby would have to add the 10 flows that the owner redirects to the third host.
func TestAStandbyWarnsBeforeItLacksRoom(t *testing.T) {
	for name, tt := range map[string]struct {
		maxFlows          int
		noTakeover, warns bool
	}{
		"little room": {maxFlows: 76, warns: true},
		"enough room": {maxFlows: 128},
		"no takeover": {maxFlows: 76, noTakeover: true},
	} {
		t.Run(name, func(t *testing.T) {
			logtest.Expect(t, "table-filling")
			log := runTestbed(t, func(_ *machine, cfg *node.Config) {
				cfg.MaxFlows = tt.maxFlows
				cfg.NoTakeover = tt.noTakeover
				cfg.Services[0].Policy = new(policies.RoundRobin)
			}, func(c *testbed) {
				c.openAtEach(30)
				time.Sleep(5 * time.Second)
			})
			require.Equal(t, tt.warns, strings.Contains(log, "max_flows"), log)
			require.Equal(t, tt.warns, strings.Contains(log, "if this host took over a peer"), log)
		})
	}
}

// Sessions get only half of a table, and need their room also when they are quiet. Lookups give way, so they need none.
func TestAStandbyCountsQuietLongLivedFlowsButNoOneShotOnes(t *testing.T) {
	for name, tt := range map[string]struct{ datagrams, entries int }{
		// Each host has 50 flows. A standby would have to add the 10 that the owner redirects to the third host.
		"sessions": {datagrams: flowstate.SessionDatagrams, entries: 2 * (50 + 10)},
		"lookups":  {datagrams: 1},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			p := newRingWith(t, func(cfg *node.Config) {
				cfg.Services[0].Proto = dpr.UDP
				cfg.MoveAddr = func(context.Context, netip.Addr) error { return nil } // These hosts cannot proxy ARP.
			}, new(policies.RoundRobin), new(policies.RoundRobin), new(policies.RoundRobin))
			hosts := []*testNode{p.a, p.b, p.c}
			time.Sleep(2 * time.Second) // The hosts probe their paths.
			for i := range 30 * len(hosts) {
				flow, err := p.client.DialContext(t.Context(), "udp", netip.AddrPortFrom(hosts[i/30].cfg.Addr, 80).String())
				require.NoError(t, err)
				defer flow.Close()
				for range tt.datagrams {
					_, err = flow.Write([]byte{0})
					require.NoError(t, err)
					require.NoError(t, flow.SetReadDeadline(time.Now().Add(100*time.Millisecond)))
					reply := make([]byte, 16)
					size, err := flow.Read(reply)
					require.NoError(t, err)
					require.Equal(t, "reply", string(reply[:size]))
				}
			}
			time.Sleep(20 * time.Second)
			most := 0
			for _, h := range hosts {
				most = max(most, statusOf(h.node).Tables[status.AfterTakeover].Used)
			}
			require.Equal(t, tt.entries, most)
		})
	}
}

// While a standby hands an address back, both hosts have the owner's flows. No forecast may count them twice.
func TestAHandBackWarnsOfNoLackOfRoom(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	log := runTestbed(t, func(_ *machine, cfg *node.Config) {
		cfg.MaxFlows = 88
		cfg.Services[0].Policy = new(policies.RoundRobin)
	}, func(c *testbed) {
		c.openAtEach(30)
		restore := c.begin(&event{Kind: linkLost}, c.machines[0])
		time.Sleep(8 * time.Second)
		c.standby()
		restore()
		time.Sleep(10 * time.Second)
	})
	require.NotContains(t, log, "if this host took over a peer")
}

func TestAStandbyDropsTheOwnersFlowsAfterTheHandBack(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	var before, during, after int
	requireSurvival(t, func(c *testbed, a *machine) {
		for range 5 {
			c.servedBy(a, c.machines[1:]...)
		}
		countEntries := func() (n int) {
			for _, m := range c.machines[1:] {
				n += statusOf(m.node).Tables[dpr.TableFlows].Used
			}
			return n
		}
		time.Sleep(2 * time.Second)
		before = countEntries()
		restore := c.begin(&event{Kind: linkLost}, a)
		time.Sleep(5 * time.Second)
		during = countEntries()
		restore()
		time.Sleep(8 * time.Second)
		after = countEntries()
	})
	require.Greater(t, during, before)
	require.Equal(t, before, after)
}
