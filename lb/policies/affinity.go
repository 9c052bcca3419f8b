package policies

import (
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Affinity gives each key D candidates, which are always the same hosts. The first one
// serves, unless another one saves at least Gain connections. So a client's connections go
// to few servers, but no server is full while others are idle. The candidates are the
// owners of D places on a [Ring]. Use it by pointer: it keeps the ring until hosts or
// weights change.
//
// Source: Byers, Considine and Mitzenmacher, "Simple Load Balancing for Distributed Hash
// Tables", IPTPS 2003.
//
// Use it if servers have caches or sessions. Two candidates balance nearly as well as two
// random hosts. If a host goes, only the keys that had it get another candidate. A host
// that lost its table finds the owner of a flow among the candidates; see [Finder].
//
// It redirects more than [PowerOfD], since this host is seldom a candidate. It does not
// help if a single client causes most of the load.
type Affinity struct {
	// D is the number of candidates; 0 means 2. More than MaxD counts as MaxD.
	D int
	// Gain is the same as in [PowerOfD], with the first candidate in the place of this
	// host; 0 means 1.
	Gain int
	// Points is the same as in [Ring]. 0 means 32, which is enough,
	// since the choice balances what is left. Fewer points fit better into a cache.
	Points int
	// By says what is hashed. The default is ByConn.
	By Key

	kept cache[*ring]
}

const affinityPoints = 32

// Build implements [lb.Policy].
func (p *Affinity) Build(s *lb.Snapshot) lb.Picker {
	points, m := pointsOr(p.Points, affinityPoints), membersOf(s)
	r := p.kept.get(m, func(m members) *ring { return newRing(m, points) })
	d := p.D
	if d <= 0 {
		d = 2
	}
	d = min(d, MaxD, len(m.list))
	return &affinity{ring: r, hosts: s.Hosts, d: d, margin: margin(p.Gain, 1), by: p.By, self: s.Self()}
}

type affinity struct {
	ring   *ring
	hosts  []lb.Host
	d      int
	margin int64
	by     Key
	self   int
}

func (p *affinity) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	var room [MaxD]int32
	of := p.candidates(f, &room)
	if len(of) == 0 {
		return lb.Choice{}
	}
	d, best := draws(f.Conn), lightest{host: -1}
	best.offerAll(of[1:], p.hosts, &d)
	if best.host >= 0 && best.beats(&p.hosts[of[0]], p.margin) {
		return to(best.host, p.self)
	}
	return to(int(of[0]), p.self)
}

// candidates lists d different hosts: for each of d random places the owner of the next
// point, skipping hosts that are already in the list. If one host goes, the others stay in
// the list.
func (p *affinity) candidates(f lb.Flow, room *[MaxD]int32) []int32 {
	of, d := room[:0], draws(p.by.of(f))
	for range p.d {
		at := p.ring.next(d.next())
		for slices.Contains(of, p.ring.points[at].owner) {
			if at++; at == len(p.ring.points) {
				at = 0
			}
		}
		of = append(of, p.ring.points[at].owner)
	}
	return of
}

// Candidates implements [Finder].
func (p *affinity) Candidates(dst []int, f lb.Flow) []int {
	var room [MaxD]int32
	for _, i := range p.candidates(f, &room) {
		dst = append(dst, int(i))
	}
	return dst
}

func (p *affinity) key(f lb.Flow) uint64 { return p.by.of(f) }
