package policies

import (
	"math"
	"sync"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// PeakEWMA compares D hosts by how long a request would take there: the average latency
// that they report, times the requests that they have, including this one. The average
// follows a rise at once, and forgets it within Tau. This host is one of the D, and gets
// the connection in a tie. Use it by pointer: it keeps the averages from one snapshot to
// the next. That needs Snapshot.Taken; without it only the last report counts.
//
// Source: Finagle's p2c with peak EWMA (com.twitter.finagle.loadbalancer), Ruben Oanta,
// 2014. There each client measures; here hosts report.
//
// Use it if latencies differ and jump. A host in trouble is avoided at once, and tried
// again later. If hosts are nearly full, [Prequal] is better, since it looks first at the
// requests in flight.
//
// Do not use it if latency says little about load, as when requests are very different, or
// if a host's trouble is over before it is reported.
type PeakEWMA struct {
	// Tau is the time after which a latency's influence has fallen to 1/e. 0 means 10 s.
	Tau time.Duration
	// D is the number of hosts compared, as in [PowerOfD]; 0 means 2.
	D int

	mu    sync.Mutex
	hosts map[string]ewma
}

const peakTau = 10 * time.Second

// Build implements [lb.Policy].
func (p *PeakEWMA) Build(s *lb.Snapshot) lb.Picker {
	s = reported(s)
	q := &peakEWMA{candidates: candidatesOf(s), cost: make([]float64, len(s.Hosts))}
	q.draw = q.others(p.D)
	tau := p.Tau
	if tau <= 0 {
		tau = peakTau
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	next := make(map[string]ewma, len(s.Hosts))
	for i := range s.Hosts {
		h := &s.Hosts[i]
		e := p.hosts[h.ID]
		e.report(h, s.Taken, tau)
		next[h.ID], q.cost[i] = e, e.cost
	}
	p.hosts = next // hosts that are gone are forgotten
	return q
}

// ewma is a host's average.
type ewma struct {
	cost float64       // in nanoseconds
	at   time.Duration // the time of that average
	last time.Duration // when the latest report was made
	some bool          // there is an average
}

// report adds the host's latency, if its report is new, and updates the average to the time
// of the snapshot. After that all hosts' averages would shrink by the same factor, so
// comparisons need no clock.
func (e *ewma) report(h *lb.Host, taken, tau time.Duration) {
	if taken == 0 {
		e.cost = float64(h.Latency)
		return
	}
	if made := taken - h.Age; !e.some {
		*e = ewma{float64(h.Latency), made, made, true}
	} else if made > e.last {
		e.observe(h.Latency, max(made, e.at), tau)
		e.last = made
	}
	e.observe(0, taken, tau)
}

// observe adds a latency. Its time must not be before that of the last one.
func (e *ewma) observe(latency, at, tau time.Duration) {
	keep := math.Exp(-float64(at-e.at) / float64(tau))
	e.cost = max(float64(latency), e.cost*keep+float64(latency)*(1-keep))
	e.at = at
}

type peakEWMA struct {
	candidates
	draw int
	cost []float64
}

func (p *peakEWMA) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	i := p.cheapest(f, p.draw, math.Inf(1), p)
	if i == p.home {
		return lb.Choice{}
	}
	return lb.Choice{Do: lb.Send, Host: i}
}

// unknownCost, in nanoseconds, is above all latencies. So a host that has requests and no
// latency yet is the last choice, until its first request is answered.
const unknownCost = math.MaxInt64 >> 16

// score returns the load as the source defines it.
func (p *peakEWMA) score(i int, _ uint64) float64 {
	flying := float64(inFlight(&p.hosts[i]))
	if p.cost[i] == 0 && flying > 0 {
		return unknownCost + flying
	}
	return p.cost[i] * (flying + 1)
}
