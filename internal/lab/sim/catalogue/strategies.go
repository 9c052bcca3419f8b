package catalogue

import (
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A strategy decides who serves, and who holds what.
type strategy struct {
	// policy chooses who serves, on each host for itself.
	policy lb.Policy
	// skipFull keeps a policy that ignores load from choosing hosts that cannot serve a
	// viewer.
	skipFull bool
	// used is called when a viewer of a title begins to be served. Optional.
	used func(h *host, title int)
	// plan is called at a fixed interval, in minutes. Optional.
	plan  func()
	every float64
}

// strategies has all of them. P1 to P4 are our reading of those of Venkatasubramanian and Ramanathan, whose
// slides do not define them. All four send viewers to the holder with the least load factor.
var strategies = map[string]func(*world) strategy{
	// P1 copies on demand, and replaces the title that has not been watched for the longest
	// time.
	"P1": func(*world) strategy { return strategy{policy: onDemand, used: lru} },
	// P2 follows an hourly plan, and makes no other copies.
	"P2": func(w *world) strategy {
		g := newGreedy(w)
		g.all = true
		return strategy{policy: policies.Holders{Load: streams, Fallback: refuse{}}, plan: g.plan, every: hour}
	},
	// P3 does both.
	"P3": func(w *world) strategy { return strategy{policy: onDemand, plan: newGreedy(w).plan, every: hour} },
	// P4 also copies before holders are full, and deletes titles that are not in the plan
	// only when it needs their room.
	"P4": func(w *world) strategy {
		g := newGreedy(w)
		g.lazy = true
		return strategy{policy: onDemand, plan: g.plan, every: hour, used: g.prefetch}
	},
	// hash sends titles to hosts by consistent hashing, and these keep the titles that were watched last.
	"hash": func(*world) strategy {
		return strategy{policy: policies.Rendezvous{By: policies.ByObject}, skipFull: true, used: lru}
	},
	// plan follows package placement.
	"plan": func(w *world) strategy {
		p := &planner{world: w, rate: make([]float64, w.sc.Titles)}
		return strategy{policy: onDemand, plan: p.plan, every: planPeriod}
	},
}

// Strategies returns the names of all strategies.
func Strategies() []string { return slices.Sorted(maps.Keys(strategies)) }

// A stream takes slightly less than its share of a host, since a host that would be
// completely full is not chosen. A host that fetches a title also needs room for it, which
// counts in the same unit.
const stream = 0.0099

var (
	streams  = policies.ResourceLoad{Demand: lb.Resources{Network: stream}, DemandAt: 100, D: policies.AllHosts, WhenFull: lb.Refuse}
	room     = policies.ResourceLoad{Demand: lb.Resources{Network: stream, Disk: stream}, DemandAt: 100, D: policies.AllHosts, WhenFull: lb.Refuse}
	onDemand = policies.Holders{Load: streams, Fallback: room}
)

// refuse refuses all viewers.
type refuse struct{}

func (refuse) Build(*lb.Snapshot) lb.Picker          { return refuse{} }
func (refuse) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice{Action: lb.Refuse} }

// choose returns the host to which the entry host sends a viewer, or none if it refuses.
func (w *world) choose(entry, title int) int {
	live := make([]atomic.Int32, len(w.hosts))
	s := &lb.Snapshot{}
	for i := range w.hosts {
		h := w.hosts[i].viewFrom(entry, &live[i])
		if w.strategy.skipFull && w.isFull(&h, title) {
			h.Flags |= lb.Draining
		}
		s.Hosts = append(s.Hosts, h)
	}
	s.Hosts[entry].Flags |= lb.Local
	now := time.Duration(w.now * float64(time.Minute))
	c := w.strategy.policy.Build(s).Pick(lb.Flow{Conn: w.flows.Uint64(), Object: uint64(title)}, now)
	switch c.Action {
	case lb.Refuse:
		return none
	case lb.Redirect:
		return c.Host
	}
	return entry
}

// isFull reports whether a host cannot serve a title, or has no room for it, as far as the entry host knows.
func (w *world) isFull(h *lb.Host, title int) bool {
	if h.Open() >= int64(h.Weight) {
		return true
	}
	_, holds := slices.BinarySearch(h.Objects, uint64(title))
	return !holds && h.Load.Disk >= 1
}

// lru deletes the least recently requested title first.
func lru(h *host, title int) { h.titles[title].worth = h.titles[title].used }

// updateRates moves the estimated rates of viewers per minute towards those seen since the last
// call.
func (w *world) updateRates(rate []float64, every, part float64) {
	for v, n := range w.requests {
		rate[v] += part * (float64(n)/every - rate[v])
		w.requests[v] = 0
	}
}
