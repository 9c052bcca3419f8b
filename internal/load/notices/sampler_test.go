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
		isRead, seesConns bool
		waiting, want     int
		cost              time.Duration
	}{
		"nobody reads them":             {want: 20},
		"connections are idle":          {isRead: true, seesConns: true, waiting: 1, want: 500},
		"all connections wait":          {isRead: true, seesConns: true, waiting: 1000, want: 20},
		"but nothing tells of new ones": {isRead: true, waiting: 7, want: 500},
		"listings are slow":             {isRead: true, cost: 4 * time.Millisecond, want: 50},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var samples int
				var conns atomic.Int32
				var length counter
				s := newSampler(func(counts map[string]int) {
					samples++
					counts["web"] += tt.waiting
					time.Sleep(tt.cost)
				})
				conns.Store(7)
				s.seesConns.Store(tt.seesConns)
				s.queues.Store(&map[string]queue{"web": {conns: lb.GaugeOf(&conns), length: &length}})
				for time.Since(s.epoch) < 10*time.Second {
					if tt.isRead {
						s.demand()
					}
					<-s.due.C
					s.sample(true)
				}
				require.InDelta(t, tt.want, samples, 4)
				require.EqualValues(t, min(tt.waiting, 7), length.Load(), "no more can wait than are open")
			})
		})
	}
}
