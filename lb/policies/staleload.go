package policies

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// StaleLoad makes the best of old reports. It estimates how many connections have come
// since, and sends each host as many as it takes to bring all hosts to the same level. This
// host gets no preference.
//
// The estimate assumes that the cluster is fully loaded. If it is not, that costs 2 % at
// most.
//
// Source: Dahlin, "Interpreting Stale Load Information", IEEE TPDS 11(10), 2000.
//
// Use it with many hosts, and reports that are between one and some fifty connection
// lifetimes old. With a hundred hosts at load 0.9 and a report period of 10 lifetimes
// the mean response is 4.9 service times with BasicLI and 4.5 with AggressiveLI, where
// two random choices give 5.1 and the lowest in the table 23.5. At 50 lifetimes it is
// 7.4 and 6.6, against 12.5. It is never worse than random choice.
//
// It sends nearly all connections away, while [PowerOfD] keeps most. Service and Period
// must be about right. If reports are fresh, [LeastConnections] is better.
type StaleLoad struct {
	// Rule is how the connections of a report period are spread. Default BasicLI.
	Rule Interpretation
	// K is how many random hosts are compared for a connection, at most MaxD; 0 means all.
	// Fewer hosts take less time, and balance less well.
	K int
	// Service is how long a host of average weight takes for a connection, if it does
	// nothing else. 0 means 1 s.
	Service time.Duration
	// Load is the assumed load, as a share of the hosts' capacity. 0 means 1.
	Load float64
	// Period is how often a host reports. 0 means 500 ms.
	Period time.Duration
}

// An Interpretation says how [StaleLoad] spreads connections.
type Interpretation uint8

const (
	// BasicLI spreads the connections of a period so that at its end all hosts that got
	// some are at the same level.
	BasicLI Interpretation = iota
	// AggressiveLI gives each connection to one of the hosts that are lowest now. At first
	// that is one host; when it has reached the level of the next one, both share. It needs
	// Snapshot.Taken, to know how much time has passed.
	AggressiveLI
	// AgedLI is BasicLI for hosts that do not report regularly: it uses the age of each
	// report. It needs Snapshot.Taken, too. With a K of 0 it counts time in eighths of a
	// Period, up to one Period.
	AgedLI
)

const (
	staleService = time.Second
	stalePeriod  = 500 * time.Millisecond
)

// Build implements [lb.Policy].
func (p StaleLoad) Build(s *lb.Snapshot) lb.Picker {
	q := p.prepare(s)
	if len(q.all) == 0 {
		return stay{}
	}
	if p.K > 0 && p.K < len(q.all) {
		q.k = min(p.K, MaxD)
		return q
	}
	q.fill()
	if p.Rule == AggressiveLI {
		return q
	}
	if p.Rule == BasicLI {
		return &random{q.table(0), s.Self()}
	}
	for step := range q.steps {
		q.steps[step] = q.table((2*time.Duration(step) + 1) * q.period / (2 * agedSteps))
	}
	return q
}

// table returns the table to draw a host from, at a time since the snapshot.
func (p *staleLoad) table(since time.Duration) alias {
	shares := make([]float64, len(p.all))
	p.shares(p.levels, p.all, since, shares)
	return newAlias(p.all, shares)
}

func (p StaleLoad) prepare(s *lb.Snapshot) *staleLoad {
	if p.Load <= 0 {
		p.Load = 1
	}
	if p.Service <= 0 {
		p.Service = staleService
	}
	if p.Period <= 0 {
		p.Period = stalePeriod
	}
	q := &staleLoad{
		rule: p.Rule, all: ready(s), hosts: s.Hosts, self: s.Self(), taken: s.Taken,
		period: p.Period, rate: p.Load / float64(p.Service),
	}
	weights, age, peers := 0.0, time.Duration(0), time.Duration(0)
	for _, i := range q.all {
		weights += float64(s.Hosts[i].Weight)
		if !s.Hosts[i].IsLocal() {
			age, peers = age+s.Hosts[i].Age, peers+1
		}
	}
	q.scale, q.age = float64(len(q.all))/weights, age/max(peers, 1)
	return q
}

type staleLoad struct {
	rule   Interpretation
	all    []int32 // the eligible hosts; sorted by level if k is 0
	hosts  []lb.Host
	self   int
	k      int
	levels levels  // of all hosts, if k is 0
	scale  float64 // 1 divided by the mean weight
	rate   float64 // connections per nanosecond to a host of average weight
	period time.Duration
	age    time.Duration // mean age of the peers' reports when the snapshot was taken
	taken  time.Duration
	steps  [agedSteps]alias // for AgedLI with a k of 0: by the time since the snapshot
}

// agedSteps is how many tables AgedLI makes for a period.
const agedSteps = 8

func (p *staleLoad) Pick(f lb.Flow, now time.Duration) lb.Choice {
	d := draws(f.Conn)
	since := time.Duration(0)
	if p.taken != 0 {
		since = max(now-p.taken, 0)
	}
	if p.k > 0 {
		return to(p.few(since, &d), p.self)
	}
	if p.rule == AgedLI {
		step := min(int64(since*agedSteps/p.period), agedSteps-1)
		return to(p.steps[step].at(d.next()), p.self)
	}
	return to(p.levelled(p.levels, p.all, since, &d), p.self)
}

// few chooses among k random hosts.
func (p *staleLoad) few(since time.Duration, d *draws) int {
	var set [MaxD]int32
	var room [MaxD]level
	some := d.subset(p.k, len(p.all), &set)
	for n, k := range some {
		some[n] = p.all[k]
	}
	l := p.level(some, room[:0])
	if p.rule == AggressiveLI {
		return p.levelled(l, some, since, d)
	}
	return p.draw(l, some, since, d)
}

// levelled chooses one of the hosts that are at the lowest level by now.
func (p *staleLoad) levelled(l levels, hosts []int32, since time.Duration, d *draws) int {
	return int(hosts[l.among(l.reach(p.arrivals(l, p.age+since)), d.unit())])
}

// draw chooses one of a few hosts by its share.
func (p *staleLoad) draw(l levels, hosts []int32, since time.Duration, d *draws) int {
	var shares [MaxD]float64
	sum := 0.0
	p.shares(l, hosts, since, shares[:])
	for _, share := range shares[:len(hosts)] {
		sum += share
	}
	x := d.unit() * sum
	for at, i := range hosts {
		if x -= shares[at]; x < 0 {
			return int(i)
		}
	}
	return int(hosts[l[0].first])
}

// shares sets the part of the connections that each host should get, before normalization.
func (p *staleLoad) shares(l levels, hosts []int32, since time.Duration, shares []float64) {
	conns := max(p.arrivals(l, p.period), fewest)
	surface := l.surface(conns)
	for k := range l {
		for at := l[k].first; at < l[k].first+l[k].hosts; at++ {
			if p.rule == AgedLI {
				conns = max(p.arrivals(l, p.hosts[hosts[at]].Age+since), fewest)
				surface = l.surface(conns)
			}
			shares[at] = l[k].share(surface) / conns
		}
	}
}

// arrivals returns the number of connections that come to the hosts of l in a time.
func (p *staleLoad) arrivals(l levels, over time.Duration) float64 {
	return p.rate * float64(over) * l[len(l)-1].capacities
}

// level fills l with the levels of a few hosts, on the packet path. l has room for them. It
// writes fields one by one, since copying a struct that was just written in parts stalls a
// processor's loads.
func (p *staleLoad) level(hosts []int32, l levels) levels {
	for at, i := range hosts {
		h := &p.hosts[i]
		l = l[:len(l)+1]
		v := &l[len(l)-1]
		v.load, v.capacity, v.first, v.hosts = float64(h.Estimate()), float64(h.Weight)*p.scale, int32(at), 1
	}
	for k := range l {
		for ; k > 0 && l[k].compare(&l[k-1]) < 0; k-- {
			v, w := &l[k], &l[k-1]
			v.load, v.capacity, v.first, w.load, w.capacity, w.first = w.load, w.capacity, w.first, v.load, v.capacity, v.first
		}
	}
	l.sum()
	return l
}

// fill makes the levels of all hosts, and sorts the hosts by level.
func (p *staleLoad) fill() {
	l, of := p.alike()
	order := make([]int32, len(l)) // of the levels
	for g := range order {
		order[g] = int32(g)
	}
	slices.SortFunc(order, func(a, b int32) int { return l[a].compare(&l[b]) })
	first := int32(0)
	for _, g := range order {
		l[g].first = first
		first += l[g].hosts
		p.levels = append(p.levels, l[g])
	}
	sorted := make([]int32, len(p.all))
	for at, g := range of {
		sorted[l[g].first] = p.all[at]
		l[g].first++
	}
	p.all = sorted
	p.levels.sum()
}

// alike makes one level for all hosts with the same load and weight, and returns the index
// of each host's level.
func (p *staleLoad) alike() (l levels, of []int32) {
	type kind struct {
		load   int64
		weight uint16
	}
	found := map[kind]int32{}
	var seen [256]struct { // recent results by hash, which save most map lookups
		kind
		level int32
	}
	of = make([]int32, len(p.all))
	for at, i := range p.all {
		is := kind{p.hosts[i].Estimate(), p.hosts[i].Weight}
		last := &seen[(uint64(is.load)<<16|uint64(is.weight))*0x9e3779b97f4a7c15>>56]
		if last.kind != is {
			g, known := found[is]
			if !known {
				g = int32(len(l))
				found[is], l = g, append(l, level{load: float64(is.load), capacity: float64(is.weight) * p.scale})
			}
			last.kind, last.level = is, g
		}
		of[at] = last.level
		l[last.level].hosts++
	}
	return l, of
}

// levels models hosts as vessels of different widths, into which connections are poured.
// The lowest comes first. Equal vessels can share a level: ten thousand hosts have a few
// dozen.
type levels []level

type level struct {
	load, capacity float64 // of each of its hosts
	first, hosts   int32   // their first index in the list of hosts, and their number
	// Sums up to this level, and the connections that it takes to raise all hosts before it
	// to this level.
	loads, capacities, cost float64
}

func (v *level) compare(o *level) int {
	switch a, b := v.load*o.capacity, o.load*v.capacity; {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return cmp.Compare(v.load, o.load)
}

// sum computes the sums.
func (l levels) sum() {
	loads, capacities := 0.0, 0.0
	for k := range l {
		v := &l[k]
		loads += v.load * float64(v.hosts)
		capacities += v.capacity * float64(v.hosts)
		v.loads, v.capacities = loads, capacities
		v.cost = v.load/v.capacity*capacities - loads
	}
}

// reach returns how many levels get connections if conns are poured.
func (l levels) reach(conns float64) int {
	conns += rounding * (1 + l[len(l)-1].loads)
	return max(1, sort.Search(len(l), func(k int) bool { return l[k].cost > conns }))
}

// fewest is the least number of connections to spread: none at all would leave
// nothing to divide.
const fewest = 1e-3

// surface returns the final level of the hosts that get connections.
func (l levels) surface(conns float64) float64 {
	last := &l[l.reach(conns)-1]
	return (last.loads + conns) / last.capacities
}

// share returns how many connections each host of the level gets.
func (v *level) share(surface float64) float64 {
	return max(surface*v.capacity-v.load, 0)
}

// among returns the index of one of the hosts of the first m levels, drawn by capacity; x
// is from 0 to 1.
func (l levels) among(m int, x float64) int32 {
	x *= l[m-1].capacities
	k := sort.Search(m-1, func(k int) bool { return l[k].capacities > x })
	if k > 0 {
		x -= l[k-1].capacities
	}
	return l[k].first + min(int32(x/l[k].capacity), l[k].hosts-1)
}
