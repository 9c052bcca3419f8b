// Package placement does replica placement: it decides which host should hold which objects, if no host can hold
// everything: films, models, shards. It is experimental, but the promises in CHANGELOG.md cover it.
//
// [Plan] takes the expected demand, and the storage and capacity of the hosts. It returns what should be
// copied where, and what may be dropped when its space is needed. The policy Holders of package lb/policies
// then sends each connection to a host that holds its object.
//
// Make copies early: plan from time to time with the demand of the daily peak, even when hosts are idle. Drop
// them late: a spare copy still serves, so delete it only when its space is needed.
//
// Like all of lb, the package uses neither network nor clock. Copying is up to the application.
//
// Early copies and late deletions follow Venkatasubramanian and Ramanathan, "Load Management in Distributed Video
// Servers" (ICDCS 1997). The package leaves out their goal, revenue: they give each request a price, and a central
// planner repeatedly takes the film and server that earn most. Plan minimizes refused connections instead. Running
// streams do not migrate, which the authors reject, too.
package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
)

// An Object is something that clients request. All objects count as equally large.
type Object struct {
	// ID identifies the object, as Flow.Object of package lb does.
	ID uint64
	// Demand is the expected number of simultaneous connections for it.
	Demand float64
}

// A Host holds objects and serves them.
type Host struct {
	// MaxObjects is the number of objects that fit on the host.
	MaxObjects int
	// MaxConns is the number of connections that it can serve simultaneously.
	MaxConns float64
	// Objects lists the objects that the host holds, in any order, including those that it is
	// copying.
	Objects []uint64
}

// Options say which copies are worth making. Zero fields take the defaults stated.
type Options struct {
	// MaxCopies is the maximum number of copies to make; 0 means one for each host.
	MaxCopies int
	// MinValue is the least [Copy.Value] for which a copy is made; 0 means 0.2.
	MinValue float64
	// HasOrigin says that all objects are also available elsewhere, so that hosts may drop
	// even the last copy.
	HasOrigin bool
}

// A Copy is an object on a host.
type Copy struct {
	// Object is the object's ID.
	Object uint64
	// Host is the host's index.
	Host int
	// Value is the expected number of simultaneous connections that would be refused without the copy.
	Value float64
}

// Steps are the result of a Plan.
type Steps struct {
	// Copies lists the copies to make, the most urgent first. A host without room first drops
	// the least valuable of Spare.
	Copies []Copy
	// Spare lists what hosts may drop when they need room, the least valuable first. Even if all of it were
	// dropped at once, there would still be a copy of each object that is held now, unless Options.HasOrigin
	// is set.
	Spare []Copy
}

// Plan decides what to copy where, and what may be dropped. It does not change its arguments. Its running
// time is proportional to copies times objects times hosts. An error names the invalid field.
func Plan(objects []Object, hosts []Host, o Options) (Steps, error) {
	p, err := newPlan(objects, hosts, o)
	if err != nil {
		return Steps{}, err
	}
	var steps Steps
	for range p.copies {
		best := p.bestCopy()
		if best.value < p.MinValue {
			break
		}
		if best.victim != noObject {
			p.remove(best.victim, best.host)
		}
		p.add(best.object, best.host)
		p.planned[best.copyKey] = true
		p.spread()
		steps.Copies = append(steps.Copies, Copy{Object: objects[best.object].ID, Host: best.host, Value: best.value})
	}
	steps.Spare = p.spareCopies(hosts)
	return steps, nil
}

const (
	defaultMinValue = 0.2
	// firstSpreads is how many rounds it takes to balance the demand, starting from idle hosts.
	firstSpreads = 4
)

// newPlan checks the arguments of Plan. Its comparisons are negated so that they refuse NaN, too.
func newPlan(objects []Object, hosts []Host, o Options) (*plan, error) {
	if o.MaxCopies < 0 || !(o.MinValue >= 0) {
		return nil, fmt.Errorf("placement: Options: MaxCopies %d, MinValue %g: neither can be negative", o.MaxCopies, o.MinValue)
	}
	o.MinValue = cmp.Or(o.MinValue, defaultMinValue)
	p := &plan{
		Options: o,
		copies:  cmp.Or(o.MaxCopies, len(hosts)),
		objects: objects,
		index:   make(map[uint64]int, len(objects)),
		planned: map[copyKey]bool{},
	}
	for i, object := range objects {
		if !(object.Demand >= 0 && object.Demand <= math.MaxFloat32) {
			return nil, fmt.Errorf("placement: objects[%d].Demand is %g: give a number from 0", i, object.Demand)
		}
		if _, twice := p.index[object.ID]; twice {
			return nil, fmt.Errorf("placement: objects[%d].ID: %d appears twice", i, object.ID)
		}
		p.index[object.ID] = i
	}
	p.holders = make([][]share, len(objects))
	for i, h := range hosts {
		switch {
		case h.MaxObjects < len(h.Objects):
			return nil, fmt.Errorf("placement: hosts[%d].MaxObjects is %d, and the host holds %d objects", i, h.MaxObjects, len(h.Objects))
		case !(h.MaxConns > 0 && h.MaxConns <= math.MaxFloat32):
			return nil, fmt.Errorf("placement: hosts[%d].MaxConns is %g: give a number above 0", i, h.MaxConns)
		}
		p.hosts = append(p.hosts, server{conns: h.MaxConns, free: h.MaxObjects})
		for _, id := range h.Objects {
			object, known := p.index[id]
			if !known {
				return nil, fmt.Errorf("placement: hosts[%d].Objects: %d is not among the objects", i, id)
			}
			if p.shareOf(object, i) != nil {
				return nil, fmt.Errorf("placement: hosts[%d].Objects: %d appears twice", i, id)
			}
			p.add(object, i)
		}
	}
	for range firstSpreads {
		p.spread()
	}
	return p, nil
}

// dropped is the value of a copy that the plan replaces with a better one.
const dropped = -1

// spareCopies lists what may be dropped. The most valuable copy of each object stays.
func (p *plan) spareCopies(hosts []Host) (list []Copy) {
	kept := make(map[int]Copy)
	for i, h := range hosts {
		for _, id := range h.Objects {
			c := Copy{Object: id, Host: i, Value: dropped}
			object := p.index[id]
			if p.shareOf(object, i) != nil {
				c.Value = p.value(object, i)
			}
			if p.HasOrigin {
				list = append(list, c)
				continue
			}
			best, isKept := kept[object]
			switch {
			case !isKept:
				kept[object] = c
			case best.Value >= c.Value:
				list = append(list, c)
			default:
				list = append(list, best)
				kept[object] = c
			}
		}
	}
	for k := range list {
		list[k].Value = max(list[k].Value, 0)
	}
	slices.SortStableFunc(list, func(a, b Copy) int { return cmp.Compare(a.Value, b.Value) })
	return list
}
