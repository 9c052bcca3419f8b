package policies

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// RoundRobin gives each host its turn, including this host. A host with twice the weight
// has twice as many turns, spread evenly: with weights 2, 1, 1 the order is a, b, c, a.
// Choosers begin at different places, so that they do not all send to the same host. Use it
// by pointer: it remembers whose turn it is. Services that share one share the turns.
//
// Source: weighted round robin as stride scheduling (Waldspurger and Weihl,
// MIT/LCS/TM-528, 1995).
//
// Use it if connections are short and alike, and nothing is known about load. Do not use it
// if connections differ in length, since it does not see that a host is full. It redirects
// all but one connection in n.
type RoundRobin struct {
	turn atomic.Uint64
}

// maxTurns limits the schedule if the weights have no useful common divisor. Each host's
// share is then right to about one part in 4096.
const maxTurns = 4096

// Build implements [lb.Policy].
func (p *RoundRobin) Build(s *lb.Snapshot) lb.Picker {
	return p.picker(s, schedule(s.Hosts, ready(s)))
}

// picker hands out the turns of order, which is one round.
func (p *RoundRobin) picker(s *lb.Snapshot, order []int32) lb.Picker {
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
	t := r.turn.Add(1) - 1 + r.start
	return to(int(r.order[t%uint64(len(r.order))]), r.self)
}

// schedule spreads one round: the k-th of a host's w turns is at (k+1/2)/w of the round.
func schedule(hosts []lb.Host, who []int32) []int32 {
	type turn struct {
		host      int32
		num, span int64 // due at num/span
	}
	var round []turn
	for i, w := range turns(hosts, who) {
		for k := range w {
			round = append(round, turn{who[i], 2*k + 1, 2 * w})
		}
	}
	slices.SortStableFunc(round, func(a, b turn) int {
		return cmp.Compare(a.num*b.span, b.num*a.span)
	})
	order := make([]int32, len(round))
	for i := range round {
		order[i] = round[i].host
	}
	return order
}

// turns returns how many turns each host has in a round: the weights divided by their
// common divisor, scaled down if there would be more than maxTurns.
func turns(hosts []lb.Host, who []int32) []int64 {
	var divisor, sum int64
	for _, i := range who {
		divisor = gcd(divisor, int64(hosts[i].Weight))
		sum += int64(hosts[i].Weight)
	}
	n := make([]int64, len(who))
	for k, i := range who {
		n[k] = int64(hosts[i].Weight) / divisor
		if sum/divisor > maxTurns {
			n[k] = max(1, int64(hosts[i].Weight)*maxTurns/sum)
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
