package notices

import (
	"cmp"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/lb"
)

const (
	// The times between two samples by the timer.
	fastInterval, slowInterval = 20 * time.Millisecond, 500 * time.Millisecond
	// demandLasts is longer than the time between two watches.
	demandLasts = 2 * time.Second
	// On average, the pause after a sample is at least sampleBackoff times as long as the sample took.
	sampleBackoff = 50
)

// A queue counts the waiting connections of one of this host's services.
type queue struct {
	conns  lb.Gauge
	load   func() int // if not nil, it replaces the count from packets
	length *counter
}

// A counter belongs to the sampler. It outlasts a change of the services, since snapshots point to it.
type counter struct {
	atomic.Int32
	meter price.Meter // the sampler's lock guards it
}

// A sampler keeps the lengths of the queues up to date. They change twice with each request, which is too often to
// wake the router, and nftables could not. So samples are taken when a connection begins or ends, and by a timer. A
// fast timer costs about 1 % of a core, so it is fast only if a policy reads queues that may move by themselves.
type sampler struct {
	count  func(map[string]int)
	queues atomic.Pointer[map[string]queue]
	due    *time.Timer // for the next call of sample

	epoch     time.Time    // the zero of all times below
	busyUntil atomic.Int64 // see demand
	seesConns atomic.Bool  // sample is called when a connection begins or ends

	mu                 sync.Mutex
	needsTimer, isFast bool
	counts             map[string]int
	cost, earliest     time.Duration // of the last sample, and for the next one
}

func newSampler(count func(map[string]int)) *sampler {
	s := &sampler{count: count, due: time.NewTimer(0), epoch: time.Now(), counts: make(map[string]int)}
	s.queues.Store(new(map[string]queue))
	return s
}

// lengthOf returns the counter of a service's queue, or a new one if it has none.
func (s *sampler) lengthOf(service string) *counter {
	return cmp.Or((*s.queues.Load())[service].length, new(counter))
}

// readMeter reads the meter of a service, which has served so many connections. Without a queue the results are 0.
func (s *sampler) readMeter(service string, served uint64) (rate float64, meanWait time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lengthOf(service).meter.Read(served, time.Since(s.epoch))
}

// demand records that a policy reads the queues. It does not block.
func (s *sampler) demand() {
	if now := time.Since(s.epoch); s.busyUntil.Swap(int64(now+demandLasts)) <= int64(now) {
		s.due.Reset(0)
	}
}

// sample updates the lengths unless it is too early for that, and reports whether one has changed. isDue says that the
// timer has fired.
func (s *sampler) sample(isDue bool) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now, wasFast := time.Since(s.epoch), s.isFast
	if now >= s.earliest {
		var followConns bool
		changed, followConns = s.readLengths(now)
		s.cost = min(time.Since(s.epoch)-now, 2*s.cost+fastInterval/sampleBackoff) // the thread may have been preempted
		s.earliest = max(s.earliest, now-fastInterval) + sampleBackoff*s.cost      // cheap samples may come in bursts
		s.needsTimer = !followConns || !s.seesConns.Load()
	} else {
		s.needsTimer = true // to make up for this sample
	}
	s.isFast = s.needsTimer && int64(now) < s.busyUntil.Load()
	switch {
	case s.isFast && (isDue || !wasFast):
		s.due.Reset(max(fastInterval, s.earliest-now))
	case isDue:
		s.due.Reset(cadence.Wait(time.Now(), slowInterval))
	}
	return changed
}

// readLengths also reports whether all queues follow their connections. A queue does while few connections are idle,
// since it cannot grow much without new ones.
func (s *sampler) readLengths(now time.Duration) (changed, followConns bool) {
	clear(s.counts)
	for _, q := range *s.queues.Load() {
		if q.load == nil { // one call counts all services
			s.count(s.counts)
			break
		}
	}
	followConns = true
	for service, q := range *s.queues.Load() {
		conns := int(q.conns.Load())
		n := min(s.counts[service], conns) // nftables counts forged segments, too
		followConns = followConns && q.load == nil && conns-n <= n/4+2
		if q.load != nil {
			n = q.load()
		}
		length := int32(min(max(n, 0), math.MaxInt32))
		q.length.meter.Sample(int(length), now)
		changed = q.length.Swap(length) != length || changed
	}
	return changed, followConns
}
