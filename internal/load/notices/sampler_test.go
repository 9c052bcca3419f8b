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

// Each connection causes a sample before its request has come, and another after the answer. They come in step with the
// slow timer, too.
func TestMeanWaitDoesNotDependOnWhenClientsCauseSamples(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var conns, waiting atomic.Int32
		s := newSampler(func(counts map[string]int) { counts["web"] = int(waiting.Load()) })
		s.queues.Store(&map[string]queue{"web": {conns: lb.GaugeOf(&conns), length: new(counter)}})
		surveys := 0
		pass := func(d time.Duration) {
			for end := time.After(d); ; surveys++ {
				select {
				case <-s.surveyDue.C:
					s.survey()
				case <-end:
					return
				}
			}
		}
		var served uint64
		serve := func(clients int, wait time.Duration, isDryRun bool) {
			for range clients {
				conns.Store(1)
				s.sample(false)
				waiting.Store(1)
				pass(wait)
				waiting.Store(0)
				conns.Store(0)
				s.sample(false)
				pass(slowInterval - wait)
				served++
				s.readMeter("web", served, isDryRun)
			}
		}

		serve(2000, 40*time.Millisecond, true)
		got := s.readHistory("web", time.Hour)
		require.InDelta(t, 600, got.Seconds, 5)
		require.InEpsilon(t, 0.04, got.Mean(), 0.25)

		serve(100, 400*time.Millisecond, false)
		require.InEpsilon(t, 0.4, s.readHistory("web", time.Hour).Mean(), 0.25, "the dry run is forgotten")

		pass(2 * surveyLasts)
		surveys = 0
		pass(time.Hour)
		require.Zero(t, surveys, "an idle host takes none")
	})
}
