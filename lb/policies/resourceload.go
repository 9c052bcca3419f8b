package policies

import (
	"math"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// ResourceLoad chooses the host that has room for the most connections. For each host it
// looks at CPU, memory, disk, network and its named resources; the scarcest of them decides.
// A host without room for one more connection gets none. If no host has room, the connection is
// refused or served here, as WhenFull says. Distant peers get only the [Spillover].
//
// The free share is 1 minus the reported share and Headroom, and minus Demand for each
// connection that this entry host has redirected since the report. If a host does not report
// a resource, the average of the others counts.
//
// Source: Venkatasubramanian and Ramanathan, "Load Management in Distributed Video
// Servers", ICDCS 1997.
//
// Use it if you know what a connection needs, if connections need different things, and if
// a full service should refuse clients instead of getting slow for all.
//
// If you do not know what a connection needs, a count of connections says as much. With
// old reports compare two hosts, not all.
type ResourceLoad struct {
	// Demand is what one connection takes, as a share of each resource of a host.
	Demand lb.Resources
	// NamedDemand is the same for [lb.Host.NamedResources], by name; do not change it afterwards.
	// If neither is given, a connection takes a thousandth of every resource.
	NamedDemand map[string]float32
	// DemandAt is the weight of the host on which Demand was measured: on a host of twice
	// the weight it is half as much. 0 means that Demand is the same on all.
	DemandAt uint16
	// Headroom is the share of each resource that connections must leave free.
	Headroom float32
	// D is the number of hosts compared, as in [PowerOfD]; 0 means 2. [AllHosts]
	// compares all. If none of the D hosts has room for one more connection, all hosts are
	// compared.
	D int
	// WhenFull is Serve or Refuse.
	WhenFull lb.Action
}

// AllHosts, as a ResourceLoad's D, compares all hosts, as in the paper. Every negative D means the same.
const AllHosts = -1

// defaultDemand is so small that the most used resource decides.
const defaultDemand = 0.001

// numResources is the number of fields in lb.Resources.
const numResources = 4

func resourceArray(r lb.Resources) [numResources]float64 {
	return [numResources]float64{float64(r.CPU), float64(r.Memory), float64(r.Disk), float64(r.Network)}
}

// Build implements [lb.Policy].
func (p ResourceLoad) Build(s *lb.Snapshot) lb.Picker {
	picker := withSpillover(s, func(s *lb.Snapshot) lb.Picker { return p.build(s) })
	if p.WhenFull == lb.Refuse {
		return picker
	}
	return neverRefusing{picker}
}

// neverRefusing serves the connections here that a picker refuses.
type neverRefusing struct{ lb.Picker }

func (p neverRefusing) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if c := p.Picker.Pick(f, now); c.Action != lb.Refuse {
		return c
	}
	return lb.Choice{}
}

// build returns a picker that refuses a connection if no host has room.
func (p ResourceLoad) build(s *lb.Snapshot) *resourceLoad {
	s = rebaseLocalCount(s)
	r := &resourceLoad{candidates: candidatesOf(s)}
	r.draw = r.peersToDraw(p.D)
	if p.D < 0 {
		r.draw = AllHosts
	}
	namedAverage := averageNamedUse(s)
	if p.Demand == (lb.Resources{}) && len(p.NamedDemand) == 0 {
		p.NamedDemand = make(map[string]float32)
		for name := range namedAverage {
			p.NamedDemand[name] = defaultDemand
		}
		p.Demand = lb.Resources{CPU: defaultDemand, Memory: defaultDemand, Disk: defaultDemand, Network: defaultDemand}
	}
	r.room = make([]float64, len(s.Hosts))
	average := averageUse(s)
	for i := range s.Hosts {
		r.room[i] = p.room(&s.Hosts[i], average, namedAverage)
	}
	return r
}

// room returns how many more connections fit on a host, according to its report.
func (p ResourceLoad) room(h *lb.Host, average [numResources]float64, namedAverage map[string]float64) float64 {
	demand := resourceArray(p.Demand)
	scale := 1.0
	least := math.Inf(1)
	if p.DemandAt > 0 && h.Weight > 0 {
		scale = float64(p.DemandAt) / float64(h.Weight)
	}
	// limit lowers least to the room that one resource leaves.
	limit := func(used, average, demand float64) {
		if used < 0 {
			used = average
		}
		if demand > 0 {
			free := 1 - used - float64(p.Headroom)
			least = min(least, free/(demand*scale))
		}
	}
	for k, used := range resourceArray(h.Load) {
		limit(used, average[k], demand[k])
	}
	for name, demand := range p.NamedDemand {
		limit(namedUse(h, name), namedAverage[name], float64(demand))
	}
	return least
}

// namedUse returns the used share of a host's named resource. It is negative if the share is unknown.
func namedUse(h *lb.Host, name string) float64 {
	for _, r := range h.NamedResources {
		if r.Name == name {
			return float64(r.Used)
		}
	}
	return -1
}

// averageUse returns the mean of each resource over the eligible hosts that report it, or 0
// if none does.
func averageUse(s *lb.Snapshot) (mean [numResources]float64) {
	var reporting [numResources]float64
	for _, i := range eligibleHosts(s) {
		for k, used := range resourceArray(s.Hosts[i].Load) {
			if used >= 0 {
				mean[k] += used
				reporting[k]++
			}
		}
	}
	for k := range mean {
		mean[k] /= max(reporting[k], 1)
	}
	return mean
}

// averageNamedUse is averageUse for the named resources.
func averageNamedUse(s *lb.Snapshot) map[string]float64 {
	mean := map[string]float64{}
	reporting := map[string]float64{}
	for _, i := range eligibleHosts(s) {
		for _, r := range s.Hosts[i].NamedResources {
			if r.Used >= 0 {
				reporting[r.Name]++
				mean[r.Name] += (float64(r.Used) - mean[r.Name]) / reporting[r.Name]
			}
		}
	}
	return mean
}

type resourceLoad struct {
	candidates
	room []float64 // how many more connections fit on each host, according to its report
	draw int       // how many peers a pick draws, or AllHosts
}

func (p *resourceLoad) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	if p.local == noHost && len(p.peers) == 0 {
		return lb.Choice{}
	}
	host := p.lowestScore(f, p.draw, noRoom, p)
	if host == noHost && p.draw != AllHosts {
		f.Conn = ^f.Conn // with the same draws, ties would be biased
		host = p.lowestScore(f, AllHosts, noRoom, p)
	}
	return p.choiceOrRefusal(host)
}

// choiceOrRefusal returns the choice for the result of lowestScore.
func (p *resourceLoad) choiceOrRefusal(host int) lb.Choice {
	if host == noHost {
		return lb.Choice{Action: lb.Refuse}
	}
	return choiceFor(host, p.local)
}

func (p *resourceLoad) canServe(host int, f lb.Flow) bool { return p.score(host, f.Object) < noRoom }

// noRoom is the score of a host that this connection would fill completely: its load factor
// is 1.
const noRoom = -1

// score is the negated number of connections that still fit on a host.
func (p *resourceLoad) score(i int, _ uint64) float64 {
	return float64(max(p.hosts[i].LiveDelta(), 0)) - p.room[i]
}
