package policies

import (
	"math"
	"sync"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// BoundedLoad is a [Ring] that skips full hosts: a key goes to the next host, clockwise,
// that has less than Factor times the average load. Weights count. Use it by pointer: it
// keeps the ring and the capacities from one snapshot to the next.
//
// Source: Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads",
// SODA 2018.
//
// Use it if keys should stay with their hosts, although some keys are popular. At a Factor
// of 1.25 a key looks at 1.003 hosts on average. [Affinity] balances better, and can say
// where a key may be. The limit is only as accurate as the counts.
//
// The capacity changes in steps. If it followed the average, the limits of all hosts would
// change whenever it passed a whole number, and unrelated keys would move. So it stays
// until it is less than half the allowance above the average, or more than all of it.
type BoundedLoad struct {
	// Factor is how many times the average load a host may have. 0 means 1.25, and 1.01 is
	// the minimum.
	Factor float64
	// Points is the same as in [Ring]. 0 means 100.
	Points int
	// By says what is hashed. The default is ByConn.
	By Key

	kept     cache[*ring]
	mu       sync.Mutex
	capacity float64 // per weight, frozen; 0 at first
}

const (
	boundedFactor    = 1.25
	minBoundedFactor = 1.01
)

// Build implements [lb.Policy].
func (p *BoundedLoad) Build(s *lb.Snapshot) lb.Picker {
	points, m := pointsOr(p.Points, ringPoints), membersOf(s)
	r := p.kept.get(m, func(m members) *ring { return newRing(m, points) })
	conns, weight := int64(0), int64(0)
	for _, h := range m.list {
		conns += s.Hosts[h.host].Estimate()
		weight += int64(h.weight)
	}
	b := &boundedLoad{ring: r, hosts: s.Hosts, by: p.By, self: s.Self()}
	if weight > 0 {
		b.capacity = p.freeze(float64(conns+1) / float64(weight))
	}
	return b
}

// freeze returns the capacity per weight for an average, which includes the connection to
// be placed. It changes the capacity only when it must.
func (p *BoundedLoad) freeze(average float64) float64 {
	factor := p.Factor
	if factor == 0 {
		factor = boundedFactor
	}
	slack := max(factor, minBoundedFactor) - 1
	p.mu.Lock()
	defer p.mu.Unlock()
	switch has := p.capacity/average - 1; {
	case has < slack/2:
		p.capacity = (1 + slack) * average
	case has > slack*(1+rounding):
		p.capacity = (1 + slack*3/4) * average
	}
	return p.capacity
}

// rounding is more than the rounding errors of the computation.
const rounding = 1e-9

type boundedLoad struct {
	ring     *ring
	hosts    []lb.Host
	capacity float64 // per weight
	by       Key
	self     int
}

// maxWalk limits how many points a key passes. If many connections come between two
// snapshots, all hosts can be full. Then the least loaded host on the way gets the
// connection.
const maxWalk = 1024

func (p *boundedLoad) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	if len(p.ring.points) == 0 {
		return lb.Choice{}
	}
	d, best := draws(p.by.of(f)), lightest{host: -1}
	at := p.ring.next(d.next())
	for range min(maxWalk, len(p.ring.points)) {
		i := int(p.ring.points[at].owner)
		h := &p.hosts[i]
		if h.Estimate() < p.limit(h) {
			return to(i, p.self)
		}
		if i != best.host {
			best.offer(i, h, &d)
		}
		if at++; at == len(p.ring.points) {
			at = 0
		}
	}
	return to(best.host, p.self)
}

// limit returns the number of connections that the host may have.
func (p *boundedLoad) limit(h *lb.Host) int64 {
	return int64(math.Ceil(p.capacity * float64(h.Weight) * (1 - rounding)))
}

func (p *boundedLoad) key(f lb.Flow) uint64 { return p.by.of(f) }
