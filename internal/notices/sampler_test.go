package notices

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

func TestSamplesInTenSeconds(t *testing.T) {
	for name, tt := range map[string]struct {
		isRead bool
		cost   time.Duration
		want   int
	}{
		"nobody reads them":   {false, 0, 20},
		"a policy reads them": {true, 0, 500},
		"listings are slow":   {true, 4 * time.Millisecond, 50},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var samples int
				var conns, length atomic.Int32
				s := newSampler(func(counts map[string]int) {
					samples++
					counts["web"] += 1000
					time.Sleep(tt.cost)
				})
				conns.Store(7)
				s.queues.Store(&map[string]queue{"web": {conns: lb.GaugeOf(&conns), length: &length}})
				for time.Since(s.epoch) < 10*time.Second {
					if tt.isRead {
						s.demand()
					}
					<-s.due.C
					s.sample()
				}
				require.InDelta(t, tt.want, samples, 4)
				require.EqualValues(t, 7, length.Load(), "no more can wait than are open")
			})
		})
	}
}
