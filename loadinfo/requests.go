package loadinfo

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Requests measures the requests that a server of this process handles for one service: how
// many are in flight, and how long they take. The numbers go into reports; see OwnService.
// The zero value is ready for use, and several goroutines may call all methods.
//
// The latency is defined as in Prequal (Wydrowski and others, NSDI 2024, section 4.1). It
// is a recent median, but only of requests that came when about as many were in flight as
// now, since it should predict how long the next one will take.
type Requests struct {
	inFlight atomic.Int32

	mu   sync.Mutex
	ring [requestSamples]requestSample
	next int // index in the ring
	have int // number of valid samples
}

// Latency uses the last requestSamples requests, and of these the nearestSamples that came
// with the most similar number in flight. With fewer the median is noisy; with more it is
// outdated.
const (
	requestSamples = 64
	nearestSamples = 15
)

type requestSample struct {
	inFlight int32 // when the request came, including itself
	took     time.Duration
}

// A Request is one request in progress.
type Request struct {
	of       *Requests
	began    time.Time
	inFlight int32
	ended    atomic.Bool
}

// Begin records that a request begins at now.
func (q *Requests) Begin(now time.Time) *Request {
	return &Request{of: q, began: now, inFlight: q.inFlight.Add(1)}
}

// End records that the request ended at now. Further calls do nothing.
func (r *Request) End(now time.Time) {
	if r.ended.Swap(true) {
		return
	}
	q := r.of
	q.inFlight.Add(-1)
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ring[q.next] = requestSample{r.inFlight, age(r.began, now)}
	q.next = (q.next + 1) % requestSamples
	q.have = min(q.have+1, requestSamples)
}

// InFlight returns the number of requests that have begun and not ended.
func (q *Requests) InFlight() uint32 { return uint32(max(q.inFlight.Load(), 0)) }

// Latency returns the median duration of recent requests that came with about as many in
// flight as now. 0 means that none has ended yet.
func (q *Requests) Latency() time.Duration {
	q.mu.Lock()
	samples := slices.Clone(q.ring[:q.have])
	q.mu.Unlock()
	if len(samples) == 0 {
		return 0
	}
	now := q.inFlight.Load() + 1 // including the next request
	distance := func(s requestSample) int32 { return max(s.inFlight, now) - min(s.inFlight, now) }
	slices.SortFunc(samples, func(a, b requestSample) int { return cmp.Compare(distance(a), distance(b)) })
	samples = samples[:min(len(samples), nearestSamples)]
	slices.SortFunc(samples, func(a, b requestSample) int { return cmp.Compare(a.took, b.took) })
	return max(samples[len(samples)/2].took, 1) // 0 would mean unknown
}
