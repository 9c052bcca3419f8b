package policies

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// withNotices returns a snapshot of hosts with weight 1, of which the first is this one. The others have old reports of
// 5 connections, and have pushed the given counts; a negative one has pushed none.
func withNotices(own uint32, pushed ...int) *lb.Snapshot {
	s := &lb.Snapshot{Hosts: []lb.Host{{ID: "0", Weight: 1, Conns: own, Flags: lb.Local}}}
	for i, conns := range pushed {
		h := lb.Host{ID: fmt.Sprint(i + 1), Weight: 1, Conns: 5, Age: time.Second, Notice: new(lb.Notice)}
		if conns >= 0 {
			h.Notice.Store(uint32(conns), 0)
		}
		s.Hosts = append(s.Hosts, h)
	}
	return s
}

// withQueues gives the hosts of a snapshot so many waiting connections.
func withQueues(s *lb.Snapshot, waiting ...int32) *lb.Snapshot {
	for i, n := range waiting {
		count := new(atomic.Int32)
		count.Store(n)
		s.Hosts[i].Waiting = lb.GaugeOf(count)
	}
	return s
}

func TestLeastConnectionsWithPushedCounts(t *testing.T) {
	heavyLocal := withNotices(1, 0, 3)
	heavyLocal.Hosts[0].Weight = 100
	heavyPeer := withNotices(200, 10)
	heavyPeer.Hosts[1].Weight = 2
	unwatched := func(s *lb.Snapshot) *lb.Snapshot {
		s.Hosts[2].Notice = nil
		return s
	}
	for name, tt := range map[string]struct {
		snap   *lb.Snapshot
		policy LeastConnections
		burst  bool
		want   []int
	}{
		"the fewest":                            {snap: withNotices(3, 4, 2, 3), want: []int{2}},
		"a tie stays":                           {snap: withNotices(2, 4, 2, 3), want: []int{0}},
		"equal peers share":                     {snap: withNotices(3, 2, 5, 2), want: []int{1, 3}},
		"an idle peer, whatever the weights":    {snap: heavyLocal, want: []int{1}},
		"an old count is no reason":             {snap: unwatched(withNotices(13, 11, -1)), want: []int{1}},
		"unless it is less than half":           {snap: unwatched(withNotices(30, 20, -1)), want: []int{1, 2}},
		"or that peer's notices are lost":       {snap: withNotices(13, 11, -1), want: []int{1, 2}},
		"a large count may be wrong by a step":  {snap: withNotices(100, 96), want: []int{0}},
		"but not by more":                       {snap: withNotices(100, 95), want: []int{1}},
		"in a burst a notice may be on its way": {snap: withNotices(3, 2), burst: true, want: []int{0}},
		"but not two":                           {snap: withNotices(3, 1), burst: true, want: []int{1}},

		"a queue that is hardly longer":  {snap: withQueues(withNotices(200, 10, 100), 4, 7, 4), want: []int{1}},
		"a longer queue bars a peer":     {snap: withQueues(withNotices(200, 10, 100), 4, 8, 4), want: []int{2}},
		"or all peers":                   {snap: withQueues(withNotices(200, 10, 100), 4, 8, 8), want: []int{0}},
		"but not in the paper":           {snap: withQueues(withNotices(200, 10), 4, 8), policy: LeastConnections{IgnoreWaiting: true}, want: []int{1}},
		"queues count by weight":         {snap: withQueues(heavyPeer, 4, 14), want: []int{1}},
		"the shortest queue relieves":    {snap: withQueues(withNotices(80, 70, 90), 9, 3, 1), want: []int{2}},
		"up to an eighth more":           {snap: withQueues(withNotices(80, 91), 9, 1), want: []int{0}},
		"an old queue is no reason":      {snap: withQueues(withNotices(5, -1), 5, 0), want: []int{0}},
		"an unwatched peer may be busy":  {snap: withQueues(unwatched(withNotices(30, 20, -1)), 1, 1), want: []int{1}},
		"but less than one with a crowd": {snap: withQueues(unwatched(withNotices(30, 24, -1)), 30, 24), want: []int{1, 2}},
	} {
		t.Run(name, func(t *testing.T) {
			picker, rnd, got := tt.policy.Build(tt.snap), seeded(3), map[int]bool{}
			now, gap := time.Hour, time.Second
			if tt.burst {
				picker.Pick(flow(rnd), now)
				gap = time.Microsecond
			}
			for range 100 {
				now += gap
				got[servingHost(t, tt.snap, picker.Pick(flow(rnd), now))] = true
			}
			require.Equal(t, tt.want, slices.Sorted(maps.Keys(got)))
		})
	}
}

func TestLeastConnectionsWithOldCountsIsPowerOfD(t *testing.T) {
	s, rnd := withNotices(6, -1, -1, -1), seeded(4)
	s.Hosts[1].Conns, s.Hosts[2].Conns = 0, 3
	least, power := LeastConnections{}.Build(s), PowerOfD{}.Build(s)
	for range 100 {
		f := flow(rnd)
		require.Equal(t, power.Pick(f, 0), least.Pick(f, 0))
	}
	require.Equal(t, power.(lb.QuotaPicker).LocalQuota(), least.(lb.QuotaPicker).LocalQuota())
}

// A picker sees the notices that come after it was built, and its own redirects.
func TestLeastConnectionsNeedsNoNewSnapshot(t *testing.T) {
	s, live := withNotices(3, -1), new(atomic.Int32)
	s.Hosts[1].Live = lb.GaugeOf(live)
	s.Watch = sync.OnceFunc(func() { s.Hosts[1].Notice.Store(1, live.Load()) })
	picker := LeastConnections{}.Build(s)
	for now := time.Hour; picker.Pick(lb.Flow{}, now).Action == lb.Redirect; now += time.Hour {
		live.Add(1)
	}
	require.EqualValues(t, 2, live.Load())
}

// Clients that want no answer set the queues to anything. A peer still gets no connection once it has an eighth more
// than the host that was dialled. The local quota holds even if all its connections wait.
func TestQueuesCannotPileConnectionsUp(t *testing.T) {
	rnd, relieved, promised := seeded(5), 0, 0
	for range 5000 {
		own, peers := rnd.IntN(100), []int{rnd.IntN(100), rnd.IntN(100)}
		queues := []int32{rnd.Int32N(30), rnd.Int32N(30), rnd.Int32N(30)}
		after := func(n int) lb.Picker {
			return LeastConnections{}.Build(withQueues(withNotices(uint32(own+n), peers...), queues[0]+int32(n), queues[1], queues[2]))
		}
		if c := after(0).Pick(flow(rnd), 0); c.Action == lb.Redirect && peers[c.Host-1] >= own {
			require.LessOrEqual(t, peers[c.Host-1], own+own/8)
			relieved++
		}
		for n := range after(0).(lb.QuotaPicker).LocalQuota() {
			require.Equal(t, lb.Serve, after(n).Pick(flow(rnd), 0).Action)
			promised++
		}
	}
	require.Positive(t, relieved)
	require.Positive(t, promised)
}
