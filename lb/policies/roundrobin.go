package policies

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// RoundRobin gives each host its turn, including this host. A host with twice the weight
// has twice as many turns, spread evenly: with weights 5, 1, 1 the order is a, a, b, a, c, a, a.
// Entry hosts begin at different places, so that they do not all send to the same host. Use it
// by pointer: it remembers whose turn it is. Services that share one share the turns.
//
// Source: Sysoev, "Upstream: smooth weighted round-robin balancing", nginx change
// 52327e0627f4, 2012.
//
// Use it if connections are short and alike, and nothing is known about load. Do not use it
// if connections differ in length, since it does not see that a host is full. It redirects
// all but one connection in n.
type RoundRobin struct {
	turn   atomic.Uint64
	cached cache[[]int32]
}

// maxTurns limits the schedule if the weights have no useful common divisor. Each host's
// share is then right to about one part in 4096.
const maxTurns = 4096

// Build implements [lb.Policy].
func (p *RoundRobin) Build(s *lb.Snapshot) lb.Picker {
	order := p.cached.get(membersOf(s), schedule)
	r := &roundRobin{turn: &p.turn, self: s.Self(), order: order}
	if r.self >= 0 && len(order) > 0 {
		r.start = uint64(len(order) * r.self / len(s.Hosts))
	}
	return r
}

type roundRobin struct {
	turn  *atomic.Uint64
	start uint64
	self  int
	order []int32 // one round: indexes of hosts, each as often as its weight says
}

func (r *roundRobin) Pick(lb.Flow, time.Duration) lb.Choice {
	if len(r.order) == 0 {
		return lb.Choice{}
	}
	turn := r.turn.Add(1) - 1 + r.start
	host := r.order[turn%uint64(len(r.order))]
	return choiceFor(int(host), r.self)
}

// schedule returns one round. At each turn every host gains its weight; the host that has most gets
// the turn, and pays the sum of all weights.
func schedule(m members) (round []int32) {
	weights := turns(m)
	sum := int64(0)
	for _, n := range weights {
		sum += n
	}
	credit := make([]int64, len(m))
	for range sum {
		for k, n := range weights {
			credit[k] += n
		}
		best := slices.Index(credit, slices.Max(credit))
		credit[best] -= sum
		round = append(round, m[best].host)
	}
	return round
}

// turns returns how many turns each host has in a round: the weights divided by their
// common divisor, scaled down if there would be more than maxTurns.
func turns(m members) []int64 {
	var divisor, sum int64
	for _, h := range m {
		divisor = gcd(divisor, int64(h.weight))
		sum += int64(h.weight)
	}
	n := make([]int64, len(m))
	for k, h := range m {
		n[k] = int64(h.weight) / divisor
		if sum/divisor > maxTurns {
			n[k] = max(1, int64(h.weight)*maxTurns/sum)
		}
	}
	return n
}

func gcd(a, b int64) int64 {
	for b != 0 {
		a, b = b, a%b
	}
	return a
}
