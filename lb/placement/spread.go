package placement

import (
	"cmp"
	"math"
	"slices"
)

// A plan records who holds what, and how the demand would spread over the holders.
type plan struct {
	Options
	copies  int
	objects []Object
	index   map[uint64]int // of objects, by ID
	hosts   []server
	holders [][]share // by object
	planned map[copyKey]bool
}

type copyKey struct{ object, host int }

type server struct {
	conns float64 // that the host can serve
	load  float64 // expected
	free  int     // room
}

func (s *server) utilization() float64 { return s.load / s.conns }

// share is one holder's part of the demand for an object.
type share struct {
	host int
	load float64
}

// refusalRisk is, roughly, the probability that a host refuses a connection: none if it is idle,
// one if the expected load exceeds its capacity. What matters is that it is convex.
func refusalRisk(use float64) float64 {
	return math.Pow(min(use, 1), 4)
}

// shareOf returns a host's share of an object, nil if it does not hold it.
func (p *plan) shareOf(object, host int) *share {
	for k := range p.holders[object] {
		if s := &p.holders[object][k]; s.host == host {
			return s
		}
	}
	return nil
}

func (p *plan) add(object, host int) {
	p.holders[object] = append(p.holders[object], share{host: host})
	p.hosts[host].free--
}

func (p *plan) remove(object, host int) {
	p.hosts[host].load -= p.shareOf(object, host).load
	p.hosts[host].free++
	p.holders[object] = slices.DeleteFunc(p.holders[object], func(s share) bool { return s.host == host })
}

// spread assigns the demand for each object to the least used of its holders, as
// connections do. Since other demands move meanwhile, it takes a few rounds until
// everything is balanced.
func (p *plan) spread() {
	for v := range p.objects {
		list := p.holders[v]
		for _, s := range list {
			p.hosts[s.host].load -= s.load
		}
		slices.SortFunc(list, func(a, b share) int {
			return cmp.Or(cmp.Compare(p.hosts[a.host].utilization(), p.hosts[b.host].utilization()), a.host-b.host)
		})
		level := p.level(list, p.objects[v].Demand)
		for k := range list {
			h := &p.hosts[list[k].host]
			list[k].load = max(level*h.conns-h.load, 0)
			h.load += list[k].load
		}
	}
}

// level returns how much holders are used after a demand is spread over them, beginning
// with the least used.
func (p *plan) level(list []share, demand float64) (level float64) {
	load, conns := demand, 0.0
	for k, s := range list {
		h := &p.hosts[s.host]
		load, conns = load+h.load, conns+h.conns
		level = load / conns
		if k+1 < len(list) && level <= p.hosts[list[k+1].host].utilization() {
			break
		}
	}
	return level
}

// value returns how many connections would be refused if a host dropped an object.
func (p *plan) value(object, host int) float64 {
	load, other := p.shareOf(object, host).load, math.Inf(1)
	for _, s := range p.holders[object] {
		if h := &p.hosts[s.host]; s.host != host {
			other = min(other, (h.load+load)/h.conns)
		}
	}
	return load * max(refusalRisk(other)-refusalRisk(p.hosts[host].utilization()), 0)
}

// bestCopy returns the copy that saves most, with the object's index as its ID. It also returns
// the index of the object to drop for it, or -1 if there is room.
func (p *plan) bestCopy() (most Copy, victim int) {
	victim = -1
	uses := make([]float64, len(p.objects)) // mean use of each object's holders
	conns := make([]float64, len(p.objects))
	for v, list := range p.holders {
		uses[v] = math.Inf(1)
		for _, s := range list {
			uses[v] = min(uses[v], p.hosts[s.host].utilization())
			conns[v] += p.hosts[s.host].conns
		}
	}
	for i := range p.hosts {
		h := &p.hosts[i]
		cost, drop := 0.0, -1
		if h.free == 0 {
			cost, drop = p.leastValuable(i)
			if drop < 0 {
				continue
			}
		}
		for v := range p.objects {
			if uses[v] <= h.utilization() || p.shareOf(v, i) != nil {
				continue
			}
			moved := min(p.objects[v].Demand, max(h.conns-h.load, 0))
			if conns[v] > 0 {
				moved = min(moved, (uses[v]-h.utilization())/(1/conns[v]+1/h.conns))
			}
			after := (h.load + moved/2) / h.conns
			if gain := moved*(refusalRisk(uses[v])-refusalRisk(after)) - cost; gain > most.Value {
				most, victim = Copy{Object: uint64(v), Host: i, Value: gain}, drop
			}
		}
	}
	return most, victim
}

// isLastCopy reports whether at most one copy of an object exists already; planned ones do not count.
func (p *plan) isLastCopy(object int) bool {
	there := 0
	for _, s := range p.holders[object] {
		if !p.planned[copyKey{object, s.host}] {
			there++
		}
	}
	return there < 2
}

// leastValuable returns what a host should drop first, -1 if it may drop nothing.
func (p *plan) leastValuable(host int) (cost float64, victim int) {
	cost, victim = math.Inf(1), -1
	for v := range p.holders {
		if p.shareOf(v, host) == nil || p.planned[copyKey{v, host}] || p.isLastCopy(v) && !p.HasOrigin {
			continue
		}
		if w := p.value(v, host); w < cost {
			cost, victim = w, v
		}
	}
	return cost, victim
}
