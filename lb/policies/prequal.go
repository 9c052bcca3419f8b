package policies

import (
	"math"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Prequal compares D hosts. It chooses the fastest of those that are not hot. If all are
// hot, it chooses the one with the fewest requests in flight. A host is hot if it has more
// requests in flight than a share Q of all hosts has. This host is one of the D, and gets
// the connection in a tie.
//
// The requests in flight are those that the host reported, plus those that this chooser has
// handed to it since. A host that does not know its latency counts as average.
//
// Source: Wydrowski, Kleinberg, Rumble and Archer, "Load is not what you should balance:
// Introducing Prequal", NSDI 2024. There the hosts are probed; here they report.
//
// Use it if the speeds of hosts differ and change, as on machines that are shared with
// others. The slowest responses take half as long as with weighted round robin.
//
// Do not use it if latencies change faster than they are reported. A server that fails fast
// misleads it, so check its health. If you know how fast your hosts are, [PowerOfD] with
// weights is as good.
type Prequal struct {
	// Q is the quantile, from 0 to 1; useful from 0.6 to 0.9. 0, like NaN, means 0.84,
	// which is 2^-0.25. A negative Q makes nearly all hosts hot, so that only the requests
	// in flight decide.
	Q float64
	// D is the number of hosts compared, as in [PowerOfD]; 0 means 3.
	D int
}

const (
	prequalQ = 0.84
	prequalD = 3 // the paper's probes per query
)

// Build implements [lb.Policy].
func (p Prequal) Build(s *lb.Snapshot) lb.Picker {
	s = reported(s)
	if p.Q == 0 || math.IsNaN(p.Q) {
		p.Q = prequalQ
	}
	if p.D <= 0 {
		p.D = prequalD
	}
	q := &prequal{candidates: candidatesOf(s), average: averageLatency(s)}
	q.draw = q.others(p.D)
	var flying []int64
	for _, i := range ready(s) {
		flying = append(flying, inFlight(&q.hosts[i]))
	}
	q.hot = quantile(flying, p.Q)
	return q
}

// quantile returns the value at rank q of n-1, rounded down; it sorts the values.
func quantile(values []int64, q float64) int64 {
	if len(values) == 0 || q < 0 {
		return -1
	}
	slices.Sort(values)
	return values[int(min(q, 1)*float64(len(values)-1))]
}

func averageLatency(s *lb.Snapshot) float64 {
	sum, know := 0.0, 0.0
	for _, i := range ready(s) {
		if l := s.Hosts[i].Latency; l > 0 {
			sum, know = sum+float64(l), know+1
		}
	}
	return sum / max(know, 1)
}

// inFlight estimates how many requests the host is working on.
func inFlight(h *lb.Host) int64 { return max(int64(h.InFlight)+h.Change(), 0) }

type prequal struct {
	candidates
	draw    int
	hot     int64 // a host with more in flight is hot
	average float64
}

func (p *prequal) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	i := p.cheapest(f, p.draw, math.Inf(1), p)
	if i == p.home {
		return lb.Choice{}
	}
	return lb.Choice{Do: lb.Send, Host: i}
}

// beyondLatency is above any latency, in nanoseconds. It is a power of two, so its
// multiples are exact.
const beyondLatency = 1 << 63

// score sorts hosts that are not hot by latency and, after them, hot ones by requests.
func (p *prequal) score(i int, _ uint64) float64 {
	h := &p.hosts[i]
	flying := inFlight(h)
	switch {
	case flying > p.hot:
		return beyondLatency * (1 + float64(flying))
	case h.Latency > 0:
		return float64(h.Latency)
	}
	return p.average
}
