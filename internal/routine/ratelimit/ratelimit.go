// Package ratelimit limits how often something happens: events to a steady rate, and a lasting problem to one line in
// the log.
package ratelimit

import (
	"sync/atomic"
	"time"
)

// A Limiter allows events at a steady rate with bursts. The zero Limiter has had none.
//
// It uses the virtual scheduling of the generic cell rate algorithm (ITU-T I.371), which needs one word of state and no
// lock. The limiter of x/time/rate would not do: the engine's batches bring their own times, in any order, and it grants
// the difference again each time.
type Limiter struct {
	next atomic.Int64 // when the burst is fully available again
}

// Allow reports whether an event may happen now, and counts it if so. interval is the time between events, and burst is
// how many may come at once.
func (l *Limiter) Allow(now, interval time.Duration, burst int64) bool {
	for {
		next := l.next.Load()
		at := max(next, int64(now))
		if at-int64(now) > (burst-1)*int64(interval) {
			return false
		}
		if l.next.CompareAndSwap(next, at+int64(interval)) {
			return true
		}
	}
}
