package node

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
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
