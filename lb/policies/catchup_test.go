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

// Two hosts have 2,000 idle connections each, and the third has just lost all.
func TestCatchingUp(t *testing.T) {
	const usualGap = 50 * time.Millisecond
	for name, tt := range map[string]struct {
		policy lb.Policy
		entry  int
		rate   float64 // of each host
		gap    time.Duration
		share  float64 // of the third host
	}{
		"a peer is behind":    {LeastConnections{}, 0, 20, usualGap, 3.0 / 8},
		"this host is behind": {LeastConnections{}, 2, 20, usualGap, 3.0 / 8},
		"the paper's rule":    {LeastConnections{IgnoreWaiting: true}, 0, 20, usualGap, 1},
		"a surge":             {LeastConnections{}, 0, 20, time.Millisecond, 1},
		"short connections":   {LeastConnections{}, 0, 1000, usualGap, 1},
	} {
		t.Run(name, func(t *testing.T) {
			var conns [3]atomic.Int32
			conns[0].Store(2000)
			conns[1].Store(2000)
			s := lb.Snapshot{Memory: new(sync.Map)}
			for i := range conns {
				s.Hosts = append(s.Hosts, lb.Host{ID: fmt.Sprint(i), Weight: 1, Live: lb.GaugeOf(&conns[i]), Rate: tt.rate})
			}
			s.Hosts[tt.entry].Flags = lb.Local

			const clients = 800
			for n := range uint64(clients) {
				s.Taken += tt.gap
				picker := tt.policy.Build(&s) // The pace must outlast a picker.
				require.Zero(t, picker.(lb.QuotaPicker).LocalQuota())
				server := tt.entry
				if c := picker.Pick(lb.Flow{Conn: scramble(n)}, s.Taken); c.Action == lb.Redirect {
					server = c.Host
				}
				conns[server].Add(1)
			}
			require.InDelta(t, tt.share, float64(conns[2].Load())/clients, 0.02)
			picker := tt.policy.Build(&s)
			require.Zero(t, testing.AllocsPerRun(10, func() { picker.Pick(lb.Flow{}, s.Taken) }))
		})
	}
}
