package notices

import (
	"cmp"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/lb"
)

const (
	// busyInterval is the time between two samples while a policy reads them, and idleInterval otherwise.
	busyInterval, idleInterval = 20 * time.Millisecond, 500 * time.Millisecond
	// demandLasts is longer than the time between two watches.
	demandLasts = 2 * time.Second
	// The pause after a sample is at least sampleBackoff times as long as the sample took.
	sampleBackoff = 50
)

// A queue counts the waiting connections of one of this host's services.
type queue struct {
	conns  lb.Gauge
	load   func() int // if not nil, it replaces the count from packets
	length *atomic.Int32
}

// A sampler keeps the lengths of the queues up to date. They change twice with each request, which is too often to
// wake the router, and nftables could not. A router that is awake anyway takes its sample early, and saves a wake-up.
type sampler struct {
	count  func(map[string]int)
	queues atomic.Pointer[map[string]queue]
	due    *time.Timer // for the next call of sample

	epoch     time.Time    // the zero of all times below
	busyUntil atomic.Int64 // see demand

	mu             sync.Mutex
	counts         map[string]int
	cost, earliest time.Duration // of the last sample, and for the next one
}

func newSampler(count func(map[string]int)) *sampler {
	s := &sampler{count: count, due: time.NewTimer(0), epoch: time.Now(), counts: make(map[string]int)}
	s.queues.Store(new(map[string]queue))
	return s
}

// lengthOf returns the counter of a service's queue, or a new one if it has none.
func (s *sampler) lengthOf(service string) *atomic.Int32 {
	return cmp.Or((*s.queues.Load())[service].length, new(atomic.Int32))
}

// demand makes samples frequent for a while. It does not block.
func (s *sampler) demand() {
	if now := time.Since(s.epoch); s.busyUntil.Swap(int64(now+demandLasts)) <= int64(now) {
		s.due.Reset(0)
	}
}

// sample updates the lengths unless it is too early for that, and reports whether one has changed.
func (s *sampler) sample() (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Since(s.epoch)
	if now >= s.earliest {
		changed = s.readLengths()
		s.cost = min(time.Since(s.epoch)-now, 2*s.cost+busyInterval/sampleBackoff) // the thread may have been preempted
		s.earliest = now + sampleBackoff*s.cost
	}
	pause := busyInterval
	if int64(now) >= s.busyUntil.Load() {
		pause = cadence.Wait(time.Now(), idleInterval)
	}
	s.due.Reset(max(pause, s.earliest-now))
	return changed
}

func (s *sampler) readLengths() (changed bool) {
	clear(s.counts)
	s.count(s.counts)
	for service, q := range *s.queues.Load() {
		n := min(s.counts[service], int(q.conns.Load())) // nftables counts forged segments, too
		if q.load != nil {
			n = q.load()
		}
		length := int32(min(max(n, 0), math.MaxInt32))
		changed = q.length.Swap(length) != length || changed
	}
	return changed
}
