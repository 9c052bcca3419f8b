package policies

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// A trio is three equal hosts as one entry host sees them. At first each has 2,000 idle connections, and gets 20 new
// ones in a second. The third host is the one that may have to catch up.
type trio struct {
	policy   lb.Policy
	snapshot lb.Snapshot
	conns    [3]atomic.Int32
}

func newTrio(policy lb.Policy, entry int) *trio {
	c := &trio{policy: policy, snapshot: lb.Snapshot{Memory: new(sync.Map), Taken: time.Hour}}
	for i := range c.conns {
		c.conns[i].Store(2000)
		c.snapshot.Hosts = append(c.snapshot.Hosts, lb.Host{ID: fmt.Sprint(i), Weight: 1, Live: lb.GaugeOf(&c.conns[i]), Rate: 20})
	}
	c.snapshot.Hosts[entry].Flags = lb.Local
	c.wait(time.Second)
	return c
}

// wait builds two pickers a second, as a node does.
func (c *trio) wait(d time.Duration) {
	for range d / (500 * time.Millisecond) {
		c.snapshot.Taken += 500 * time.Millisecond
		c.policy.Build(&c.snapshot)
	}
}

// reload takes all connections from the third host.
func (c *trio) reload() { c.conns[2].Store(0) }

// pileUp lets connections gather at the first two hosts, so that the third is far behind.
func (c *trio) pileUp() {
	c.conns[0].Add(4000)
	c.conns[1].Add(4000)
}

// shareOfThird sends clients, one in each gap, and returns the third host's share of them.
func (c *trio) shareOfThird(gap time.Duration) float64 {
	const clients = 800
	before := c.conns[2].Load()
	for n := range uint64(clients) {
		c.snapshot.Taken += gap
		picker := c.policy.Build(&c.snapshot) // The pace must outlast a picker.
		server := c.snapshot.Self()
		if choice := picker.Pick(lb.Flow{Conn: scramble(n)}, c.snapshot.Taken); choice.Action == lb.Redirect {
			server = choice.Host
		}
		c.conns[server].Add(1)
	}
	return float64(c.conns[2].Load()-before) / clients
}

const (
	usualGap   = 50 * time.Millisecond
	pacedShare = 3.0 / 8
)

func TestWhoCatchesUp(t *testing.T) {
	for name, tt := range map[string]struct {
		history func(c *trio)
		share   float64 // of the third host
	}{
		"it has lost its connections": {(*trio).reload, pacedShare},
		"it loses them within two seconds": {func(c *trio) {
			for range 4 {
				c.conns[2].Add(-500)
				c.wait(500 * time.Millisecond)
			}
		}, pacedShare},
		"it loses connections that it got a quarter of a minute ago": {func(c *trio) {
			c.reload()
			c.wait(2 * time.Minute)
			c.conns[2].Store(2000)
			c.wait(15 * time.Second)
			c.reload()
		}, pacedShare},
		"it returns from a long drain": {func(c *trio) {
			c.snapshot.Excluded = map[string]string{"2": "it drains"}
			c.pileUp()
			c.wait(5 * time.Minute)
			c.snapshot.Excluded = nil
		}, pacedShare},
		"it gets its weight back": {func(c *trio) {
			c.snapshot.Excluded = map[string]string{"2": "its weight is 0"}
			c.snapshot.Hosts[2].Weight = 0
			c.pileUp()
			c.wait(time.Second)
			c.snapshot.Excluded = nil
			c.snapshot.Hosts[2].Weight = 1
		}, pacedShare},
		"it joins": {func(c *trio) {
			all := c.snapshot.Hosts
			c.snapshot.Hosts = all[:2]
			c.pileUp()
			c.wait(5 * time.Minute)
			c.snapshot.Hosts = all
		}, pacedShare},

		"the others are merely slow": {(*trio).pileUp, 1},
		"its connections end slowly": {func(c *trio) {
			for range 40 {
				c.conns[2].Store(c.conns[2].Load() * 9 / 10)
				c.wait(time.Second)
			}
		}, 1},
		"it has finished its part of a crowd": {func(c *trio) {
			c.pileUp()
			c.conns[2].Add(4000)
			c.wait(10 * time.Second)
			c.conns[2].Add(-4000)
		}, 1},
		"it has finished a crowd of thirty times its usual connections": {func(c *trio) {
			c.conns[2].Store(20)
			c.wait(2 * time.Minute)
			c.conns[2].Add(600)
			c.wait(8 * time.Second)
			c.conns[2].Add(-600)
		}, 1},
		"a wrapper hides it from another picker": {func(c *trio) {
			c.pileUp()
			c.policy = lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
				masked := withFlags(s, 2, lb.Unhealthy)
				masked.Memory = s.Memory
				masked.Taken = s.Taken
				LeastConnections{}.Build(masked)
				return LeastConnections{}.Build(s)
			})
		}, 1},
		"it has caught up, and falls behind again": {func(c *trio) {
			c.reload()
			c.wait(time.Second)
			c.conns[2].Store(2000)
			c.wait(time.Second)
			c.conns[0].Add(1500)
			c.conns[1].Add(1500)
		}, 1},
		"it falls further behind in spite of its pace": {func(c *trio) {
			c.reload()
			c.wait(time.Second)
			c.pileUp()
		}, 1},
		"a minute has passed": {func(c *trio) {
			c.reload()
			c.wait(61 * time.Second)
		}, 1},
		"it usually serves most clients": {func(c *trio) {
			c.snapshot.Hosts[2].Rate = 120
			c.wait(time.Minute)
			c.reload()
		}, 0.75},
		"the paper's rule": {func(c *trio) {
			c.policy = LeastConnections{IgnoreWaiting: true}
			c.reload()
		}, 1},
	} {
		for entryName, entry := range map[string]int{"a peer": 0, "this host": 2} {
			t.Run(entryName+"/"+name, func(t *testing.T) {
				c := newTrio(LeastConnections{}, entry)
				tt.history(c)
				require.InDelta(t, tt.share, c.shareOfThird(usualGap), 0.02)
			})
		}
	}
}

func TestSurgeIsNotPaced(t *testing.T) {
	c := newTrio(LeastConnections{}, 0)
	c.reload()
	require.InDelta(t, 1, c.shareOfThird(time.Millisecond), 0.02)
}

// A picker is used for half a second, in which the reloaded host must not get all clients.
func TestLossIsPacedBeforeTheNextSnapshot(t *testing.T) {
	c := newTrio(LeastConnections{}, 2)
	picker := c.policy.Build(&c.snapshot)
	c.reload()
	require.Zero(t, picker.(lb.QuotaPicker).LocalQuota(), "the kernel would not keep the pace")

	served := 0
	now := c.snapshot.Taken
	pick := func() {
		now += usualGap
		if picker.Pick(lb.Flow{}, now).Action == lb.Serve {
			served++
		}
	}
	require.Zero(t, testing.AllocsPerRun(80, pick))
	require.InDelta(t, 80*pacedShare, served, 2)
}
