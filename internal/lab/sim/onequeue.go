package sim

import "time"

// OneQueue returns the result of a scenario if all hosts served a single queue: each
// connection waits until any slot is free, and gets the fastest free one. No other way to
// distribute connections can be much better, if they are served in order and each by one
// host. Only the counts, the response times and the scenario are set in the result. Each request
// has a connection of its own.
func OneQueue(sc Scenario) (Result, error) {
	sc.Requests = 0
	arrivals, err := sc.Arrivals()
	if err != nil {
		return Result{}, err
	}
	sc = sc.WithDefaults()
	q := oneQueue{sc: &sc, free: make([]time.Duration, sc.Hosts*max(sc.Slots, 1))}
	for i := range sc.Hosts {
		q.speeds = append(q.speeds, sc.speed(i))
	}
	s := NewSummary(sc)
	for a := range arrivals {
		s.Add(a.At, q.serve(a), a.Work)
	}
	return s.Result(), nil
}

// A Summary computes a Result for connections that were not served in the simulator, by the
// same rules.
type Summary struct {
	sc     Scenario
	length time.Duration
	tally  tally
}

// NewSummary returns an empty Summary for a scenario.
func NewSummary(sc Scenario) *Summary {
	sc = sc.WithDefaults()
	return &Summary{sc: sc, length: lifetimes(sc.Length), tally: tally{warm: lifetimes(sc.Warm)}}
}

// Add adds a request that came and ended at these times, and needed the service time work. A second is a lifetime.
func (s *Summary) Add(came, ended, work time.Duration) {
	if came >= s.tally.warm {
		s.tally.arrived++
	}
	if ended <= s.length {
		s.tally.addFinished(ended, ended-came, work)
	}
}

// Result returns the counts, the response times and the scenario, and nothing else.
func (s *Summary) Result() Result {
	t := &s.tally
	return Result{
		Scenario: s.sc, Arrived: t.arrived, Finished: t.finished, Mean: t.sum / float64(max(t.finished, 1)),
		P50: t.times.quantile(0.5), P90: t.times.quantile(0.9), P99: t.times.quantile(0.99), P999: t.times.quantile(0.999),
		WaitP99: t.waits.quantile(0.99),
	}
}

// oneQueue has the slots of all hosts, sorted by host.
type oneQueue struct {
	sc     *Scenario
	free   []time.Duration // by slot: when it is free
	speeds []float64       // by host
	events int             // number of events applied so far
}

// serve returns when a connection ends. Call it in order of arrival.
func (q *oneQueue) serve(a Arrival) time.Duration {
	best := 0
	for i := range q.free {
		if q.before(i, best, a.At) {
			best = i
		}
	}
	start := max(a.At, q.free[best])
	for ; q.events < len(q.sc.Events) && lifetimes(q.sc.Events[q.events].At) <= start; q.events++ {
		if e := q.sc.Events[q.events]; e.What == "speed" {
			for i := range max(e.Count, 1) {
				q.speeds[e.Host+i] = e.Speed
			}
		}
	}
	q.free[best] = start + time.Duration(float64(a.Work)/q.speed(best))
	return q.free[best]
}

// before reports whether slot i is better than slot k for a connection that comes at now.
func (q *oneQueue) before(i, k int, now time.Duration) bool {
	from, other := max(q.free[i], now), max(q.free[k], now)
	return from < other || from == other && q.speed(i) > q.speed(k)
}

func (q *oneQueue) speed(slot int) float64 { return q.speeds[slot*q.sc.Hosts/len(q.free)] }
