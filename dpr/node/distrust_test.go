package node

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// conns models a host's connections, which last a fixed time.
type conns struct {
	stay   time.Duration
	always int32 // additional permanent connections
	came   uint32
	ends   []time.Duration
}

func (c *conns) take(at time.Duration) {
	c.came++
	c.ends = append(c.ends, at+c.stay)
}

func (c *conns) live(at time.Duration) int32 {
	c.ends = slices.DeleteFunc(c.ends, func(end time.Duration) bool { return end <= at })
	return c.always + int32(len(c.ends))
}

func TestDistrust(t *testing.T) {
	const ms = time.Millisecond
	for name, tt := range map[string]struct {
		rate        int // connections a second
		here, there conns
		even        bool // split evenly; otherwise the peer gets all while it is eligible
		want        bool
	}{
		"it fails at once":              {rate: 50, here: conns{stay: time.Minute}, even: true, want: true},
		"it has drawn all":              {rate: 50, here: conns{stay: time.Minute, always: 2}, want: true},
		"it has drawn all, slowly":      {rate: 2, here: conns{stay: time.Minute, always: 2}, want: true},
		"slow requests and fast errors": {rate: 100, here: conns{stay: 2000 * ms}, there: conns{stay: ms}, even: true, want: true},
		"both are quick":                {rate: 50, here: conns{stay: 5 * ms}, there: conns{stay: 5 * ms}, even: true},
		"both are slow":                 {rate: 50, here: conns{stay: time.Minute}, there: conns{stay: time.Minute}, even: true},
		"a few times faster":            {rate: 50, here: conns{stay: 800 * ms}, there: conns{stay: 200 * ms}, even: true},
		"some are always here":          {rate: 50, here: conns{stay: 5 * ms, always: 100}, there: conns{stay: 5 * ms}, even: true},
		"some are here, and none come":  {rate: 50, here: conns{stay: 5 * ms, always: 100}, there: conns{stay: 5 * ms}},
		"nothing is here":               {rate: 50},
	} {
		t.Run(name, func(t *testing.T) {
			var here, there stay
			began, distrusted := time.Now(), false
			for i := range 60 * tt.rate {
				at := time.Duration(i) * time.Second / time.Duration(tt.rate)
				now := began.Add(at)
				if now.Before(there.until) || tt.even && i%2 == 0 {
					tt.here.take(at)
				} else {
					tt.there.take(at)
				}
				if i%max(tt.rate/2, 1) == 0 {
					here.note(tt.here.live(at), tt.here.came, now)
					if !there.comparing {
						there.note(tt.there.live(at), tt.there.came, now)
					}
					distrusted = there.judge(&here, now) || distrusted
				}
			}
			require.Equal(t, tt.want, distrusted)
		})
	}
}

func TestBoundsOfDurations(t *testing.T) {
	var s stay
	for i, live := range []int32{4, 2, 6, 3} {
		s.note(live, uint32(100+3*i), time.Unix(int64(5*i), 0))
	}
	// 9 connections came, and all spent 60 s here. Two were open for the first 10 s, three for the last 5 s.
	require.Equal(t, (60*time.Second+unseen)/9, s.atMost())
	require.Equal(t, (60-20-15)*time.Second/(9+1), s.atLeast())
	s.note(3, 200, time.Unix(26, 0))
	require.Zero(t, s.lately(), "after a suspension it starts again")
}

func TestDistrustedHostIsTriedAgain(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		own := n.sockets["web"]
		own.Live.Store(1)
		none := lb.GaugeOf(new(atomic.Int32))
		usable := func(second int64, ownWeight uint16) bool {
			snap := &lb.Snapshot{Hosts: []lb.Host{{ID: "a", Weight: ownWeight, Live: none, Flags: lb.Local}, {ID: "b", Weight: 1, Live: none}, {ID: "c"}}}
			n.trust.mark(snap, "web", own, time.Unix(second, 0))
			require.Zero(t, snap.Hosts[1].Flags&^lb.Unhealthy)
			return snap.Hosts[1].Eligible()
		}
		require.True(t, usable(0, 1))
		own.Live.Add(freshHere)
		own.Opened.Add(freshHere)
		n.trust.stayOf("b", "web").now.came = quickEnds
		require.True(t, usable(1, 1))
		require.False(t, usable(9, 1))
		require.Contains(t, s.logged(), "host=b service=web for=30s")
		require.True(t, usable(10, 0), "this host cannot serve instead")
		require.False(t, usable(38, 1))
		require.True(t, usable(39, 1))
		require.NotPanics(t, func() { n.trust.mark(&lb.Snapshot{}, "web", own, time.Now()) })
		require.Empty(t, s.logged())
	})
}
