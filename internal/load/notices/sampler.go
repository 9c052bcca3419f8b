package notices

import (
	"cmp"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/lb"
)

const (
	// The times between two samples by the timer.
	fastInterval = 20 * time.Millisecond
	slowInterval = 500 * time.Millisecond
	// demandLasts is how long a policy is assumed to read the queues after a watch or a notice. It is longer than the
	// time between two watches.
	demandLasts = 2 * time.Second
	// On average, the pause after a sample is at least sampleBackoff times as long as the sample took.
	sampleBackoff = 50
	// surveyLasts is how long the surveys go on after the last client.
	surveyLasts = time.Minute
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

	// The sampler's lock guards the rest.
	meter    price.Meter
	history  price.History // since isDryRun has last changed
	isDryRun bool
}

// A sampler keeps the lengths of the queues up to date. They change twice with each request, which is too often to
// wake the router, and nftables cannot wake it at all.
// So samples are taken when a connection begins or ends, and by a timer. A
// fast timer costs about 1 % of a core, so it is fast only if a policy reads queues that may move by themselves.
//
// The meters cannot use these samples. One that is taken when a connection begins misses the request that follows, and
// the next may be taken when the connection ends. So while there are clients, the meters get surveys: samples at random
// times, which depend on nothing that clients do.
type sampler struct {
	count     func(map[string]int)
	queues    atomic.Pointer[map[string]queue]
	due       *time.Timer // for the next call of sample
	surveyDue *time.Timer // for the next call of survey

	epoch     time.Time    // the zero of all times below
	busyUntil atomic.Int64 // until then, a policy is assumed to read the queues
	seesConns atomic.Bool  // sample is called when a connection begins or ends

	mu                 sync.Mutex
	needsTimer, isFast bool
	counts             map[string]int
	rateMeters         map[string]*price.Meter // of the services without a queue, which need no samples
	cost               time.Duration           // how long the last sample took
	earliest           time.Duration           // when the next sample may be taken
	isSurveying        bool                    // surveyDue is running
	lastClientAt       time.Duration           // when a queue last had a connection
}

func newSampler(count func(map[string]int)) *sampler {
	s := &sampler{count: count, due: time.NewTimer(0), epoch: time.Now(), counts: make(map[string]int)}
	s.surveyDue = time.NewTimer(math.MaxInt64)
	s.queues.Store(new(map[string]queue))
	return s
}

// lengthOf returns the counter of a service's queue, or a new one if it has none.
func (s *sampler) lengthOf(service string) *counter {
	return cmp.Or((*s.queues.Load())[service].length, new(counter))
}

// setRateMeters replaces the services that have no queue.
func (s *sampler) setRateMeters(services []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	meters := make(map[string]*price.Meter)
	for _, name := range services {
		meters[name] = cmp.Or(s.rateMeters[name], new(price.Meter))
	}
	s.rateMeters = meters
}

// readMeter reads the meter of a service, which has served so many connections. Without a queue its wait is 0.
func (s *sampler) readMeter(service string, served uint64, isDryRun bool) (rate float64, meanWait time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Since(s.epoch)
	if meter := s.rateMeters[service]; meter != nil {
		return meter.Read(served, now)
	}
	c := s.lengthOf(service)
	before := c.meter.Total()
	rate, meanWait = c.meter.Read(served, now)
	if c.meter.Total().Conns > before.Conns {
		s.noteClient(now)
	}
	if isDryRun != c.isDryRun { // people compare the times before and after
		c.isDryRun = isDryRun
		c.history = price.History{}
	}
	c.history.Add(c.meter.Total())
	return rate, meanWait
}

// readHistory returns the waits of a service in the latest period that is at most so long.
func (s *sampler) readHistory(service string, span time.Duration) price.Waits {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lengthOf(service).history.Last(span)
}

// noteClient keeps the surveys going. The caller holds mu.
func (s *sampler) noteClient(now time.Duration) {
	s.lastClientAt = now
	if !s.isSurveying {
		s.isSurveying = true
		s.surveyDue.Reset(rand.N(price.SampleInterval))
	}
}

// survey updates the lengths, gives them to the meters, and reports whether one has changed.
func (s *sampler) survey() (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Since(s.epoch)
	changed, _ = s.readLengths(now)
	s.chargeSample(now)
	for _, q := range *s.queues.Load() {
		q.length.meter.Sample(int(q.length.Load()), now)
	}
	s.isSurveying = now-s.lastClientAt < surveyLasts
	if s.isSurveying {
		meanPause := max(price.SampleInterval, 2*sampleBackoff*s.cost) // the other samples keep half of the budget
		s.surveyDue.Reset(meanPause/2 + rand.N(meanPause))
	}
	return changed
}

// chargeSample postpones the next sample for the one that has just ended. The caller holds mu.
func (s *sampler) chargeSample(began time.Duration) {
	// The cost rises only gradually, since a sample also seems slow if the thread was preempted.
	maxCost := 2*s.cost + fastInterval/sampleBackoff
	s.cost = min(time.Since(s.epoch)-began, maxCost)
	// The pause may begin in the past, so that cheap samples can come in bursts.
	pauseStart := max(s.earliest, began-fastInterval)
	s.earliest = pauseStart + sampleBackoff*s.cost
}

// demand records that a policy reads the queues. It does not block.
func (s *sampler) demand() {
	now := time.Since(s.epoch)
	wasBusyUntil := s.busyUntil.Swap(int64(now + demandLasts))
	if wasBusyUntil <= int64(now) {
		s.due.Reset(0)
	}
}

// sample updates the lengths unless it is too early for that, and reports whether one has changed. isDue says that the
// timer has fired.
func (s *sampler) sample(isDue bool) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Since(s.epoch)
	wasFast := s.isFast
	if now >= s.earliest {
		var followConns bool
		changed, followConns = s.readLengths(now)
		s.chargeSample(now)
		s.needsTimer = !followConns || !s.seesConns.Load()
	} else {
		s.needsTimer = true // to make up for this sample
	}
	s.isFast = s.needsTimer && int64(now) < s.busyUntil.Load()
	needsRearming := isDue || !wasFast
	switch {
	case s.isFast && needsRearming:
		s.due.Reset(max(fastInterval, s.earliest-now))
	case isDue:
		s.due.Reset(cadence.Wait(time.Now(), slowInterval))
	}
	return changed
}

// readLengths updates the lengths, and reports whether one has changed. followConns says that no queue can grow much
// without new connections, because few of its connections are idle.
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
		idle := conns - n
		fewAreIdle := idle <= n/4+2 // they could lengthen the queue by only about a quarter
		followConns = followConns && q.load == nil && fewAreIdle
		if q.load != nil {
			n = q.load()
		}
		length := int32(min(max(n, 0), math.MaxInt32))
		if conns > 0 || length > 0 {
			s.noteClient(now)
		}
		if q.length.Swap(length) != length {
			changed = true
		}
	}
	return changed, followConns
}
