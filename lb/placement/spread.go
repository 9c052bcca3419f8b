package placement

import (
	"cmp"
	"math"
	"slices"
)

// A plan records who holds what, and how the demand would spread over the holders. It refers to objects and hosts by
// their indexes.
type plan struct {
	Options
	copies  int // the most copies to make
	objects []Object
	index   map[uint64]int // of objects, by ID
	hosts   []server
	holders [][]share        // by object
	planned map[copyKey]bool // the copies that do not exist yet
}

type copyKey struct{ object, host int }

// noObject stands in place of an object's index if there is no such object.
const noObject = -1

// A proposal is a copy that could be made.
type proposal struct {
	copyKey
	value  float64 // the connections that the copy saves, less those that dropping the victim costs
	victim int     // the object that the host must drop first, or noObject if it has room
}

type server struct {
	conns float64 // how many connections the host can serve
	load  float64 // how many connections it is expected to get
	free  int     // how many more objects fit on it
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
	for object := range p.objects {
		list := p.holders[object]
		for _, s := range list {
			p.hosts[s.host].load -= s.load
		}
		slices.SortFunc(list, func(a, b share) int {
			byUse := cmp.Compare(p.hosts[a.host].utilization(), p.hosts[b.host].utilization())
			return cmp.Or(byUse, a.host-b.host)
		})
		level := p.level(list, p.objects[object].Demand)
		for k := range list {
			h := &p.hosts[list[k].host]
			list[k].load = max(level*h.conns-h.load, 0)
			h.load += list[k].load
		}
	}
}

// level returns the utilization up to which a demand fills its holders, as water would. The list must be sorted, with
// the least used holder first.
func (p *plan) level(list []share, demand float64) (level float64) {
	load := demand
	conns := 0.0
	for k, s := range list {
		h := &p.hosts[s.host]
		load += h.load
		conns += h.conns
		level = load / conns
		if k+1 < len(list) && level <= p.hosts[list[k+1].host].utilization() {
			break
		}
	}
	return level
}

// value returns how many connections would be refused if a host dropped an object.
func (p *plan) value(object, host int) float64 {
	load := p.shareOf(object, host).load
	other := math.Inf(1) // the utilization of the best other holder, if it took over this load
	for _, s := range p.holders[object] {
		if h := &p.hosts[s.host]; s.host != host {
			other = min(other, (h.load+load)/h.conns)
		}
	}
	return load * max(refusalRisk(other)-refusalRisk(p.hosts[host].utilization()), 0)
}

// bestCopy returns the copy that saves most. Its value is 0 if no copy saves anything.
func (p *plan) bestCopy() proposal {
	best := proposal{victim: noObject}
	uses := make([]float64, len(p.objects))  // the utilization of each object's least used holder
	conns := make([]float64, len(p.objects)) // the capacity of all its holders
	for object, list := range p.holders {
		uses[object] = math.Inf(1)
		for _, s := range list {
			uses[object] = min(uses[object], p.hosts[s.host].utilization())
			conns[object] += p.hosts[s.host].conns
		}
	}
	for i := range p.hosts {
		h := &p.hosts[i]
		cost := 0.0
		victim := noObject
		if h.free == 0 {
			cost, victim = p.leastValuable(i)
			if victim == noObject {
				continue
			}
		}
		for object := range p.objects {
			if uses[object] <= h.utilization() || p.shareOf(object, i) != nil {
				continue
			}
			moved := min(p.objects[object].Demand, max(h.conns-h.load, 0))
			if conns[object] > 0 {
				// Connections move only until this host is as busy as the holders.
				untilEven := (uses[object] - h.utilization()) / (1/conns[object] + 1/h.conns)
				moved = min(moved, untilEven)
			}
			halfway := (h.load + moved/2) / h.conns // the utilization that the average moved connection meets
			gain := moved*(refusalRisk(uses[object])-refusalRisk(halfway)) - cost
			if gain > best.value {
				best = proposal{copyKey: copyKey{object, i}, value: gain, victim: victim}
			}
		}
	}
	return best
}

// isLastCopy reports whether at most one copy of an object exists already; planned ones do not count.
func (p *plan) isLastCopy(object int) bool {
	existing := 0
	for _, s := range p.holders[object] {
		if !p.planned[copyKey{object, s.host}] {
			existing++
		}
	}
	return existing < 2
}

// mayDrop reports whether a host holds an object already, and could drop it without the object being lost.
func (p *plan) mayDrop(object, host int) bool {
	if p.shareOf(object, host) == nil || p.planned[copyKey{object, host}] {
		return false
	}
	return p.HasOrigin || !p.isLastCopy(object)
}

// leastValuable returns what a host should drop first, or noObject if it may drop nothing.
func (p *plan) leastValuable(host int) (cost float64, victim int) {
	cost = math.Inf(1)
	victim = noObject
	for object := range p.holders {
		if !p.mayDrop(object, host) {
			continue
		}
		if value := p.value(object, host); value < cost {
			cost = value
			victim = object
		}
	}
	return cost, victim
}
