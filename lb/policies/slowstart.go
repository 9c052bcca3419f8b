package policies

import (
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// SlowStart wraps another policy, and lets new hosts warm up. The policy chooses, but a new
// host gets only a part of what the policy would give it, and the other hosts get the rest.
// Use it by pointer: it remembers which hosts are new.
//
// A host is new until Window has passed. After that it still counts as new until it has as
// many connections for its weight as the average host. Otherwise a policy that prefers the
// fewest connections would flood it at the end of the window.
//
// A new host gets at most Share times its weighted share, times a factor that grows from
// Floor to 1 over Window. Clients that dial the host itself are served there in any case.
// With policies that hash, the factor is the fraction of the host's keys that have moved to
// it: each key moves once, and all choosers agree. The factor is relative to the average of
// all hosts, so a cluster that starts as a whole has no slow start.
//
// Source: Envoy's slow start mode, for the factor. Used only as a weight, it does not hold
// back a policy that compares counts (envoyproxy/envoy 11050, 26290). So there is also a
// limit, by the generic cell rate algorithm of ITU-T I.371.
//
// Use it if servers start cold: caches, JIT compilers, connection pools. Elsewhere it only
// keeps a useful host idle.
type SlowStart struct {
	// Policy chooses. Required; see [lb.Validate].
	Policy lb.Policy
	// WarmPolicy chooses among the hosts that are not new. It should be the same kind of
	// policy as Policy; if that is used by pointer, it should be another instance. Nil
	// means Policy.
	WarmPolicy lb.Policy
	// Window is how long a host is new. 0 means 60 s.
	Window time.Duration
	// Aggression shapes the ramp: above 1 it is steep at first, below 1 at the end. 0 means
	// 1, a straight line.
	Aggression float64
	// MinFactor is where the ramp starts, from 0 to 1. 0 means 0.1.
	MinFactor float64
	// MaxShare limits what a new host gets, as a multiple of its weighted share. 0 means 2, which
	// is the most that two random choices would give it.
	MaxShare float64

	mu    sync.Mutex
	young map[string]*pace
	picks atomic.Int64
}

const (
	slowWindow = time.Minute
	slowFloor  = 0.1
	slowShare  = 2
	// warm is the factor at which a host counts as settled. It allows for differences
	// between hosts that start together.
	warm = 0.9
)

// Build implements [lb.Policy].
func (p *SlowStart) Build(s *lb.Snapshot) lb.Picker {
	q := &slowStart{full: p.Policy.Build(s), picks: &p.picks, self: s.Self()}
	keyed, hashes := q.full.(keyer)
	factors := p.factors(s)
	if hashes {
		q.young = movers(s, factors)
	} else {
		q.young = p.paced(s, factors)
	}
	others := q.without(s)
	if q.young == nil || len(ready(others)) == 0 {
		return q.full
	}
	settled := p.WarmPolicy
	if settled == nil {
		settled = p.Policy
	}
	q.settled = settled.Build(others)
	if hashes {
		return &slowKeys{*q, keyed}
	}
	return q
}

// Validate returns an error if Policy, or a pointer in Settled, is missing.
func (p *SlowStart) Validate() error {
	if p.WarmPolicy != nil {
		if err := inner("SlowStart.Settled", p.WarmPolicy); err != nil {
			return err
		}
	}
	return inner("SlowStart.Policy", p.Policy)
}

// A keyer is a picker that hashes.
type keyer interface{ key(f lb.Flow) uint64 }

// ramp returns the factor for the time since a host joined, not yet relative to the others.
func (p *SlowStart) ramp(since time.Duration) float64 {
	window, aggression, floor := p.Window, p.Aggression, p.MinFactor
	if window <= 0 {
		window = slowWindow
	}
	if aggression <= 0 {
		aggression = 1
	}
	if floor <= 0 {
		floor = slowFloor
	}
	if since <= 0 || since >= window {
		return 1
	}
	return max(floor, math.Pow(float64(since)/float64(window), 1/aggression))
}

// factors returns each host's factor, relative to the average of those eligible.
func (p *SlowStart) factors(s *lb.Snapshot) []float64 {
	all, sum := ready(s), 0.0
	for _, i := range all {
		sum += p.ramp(s.Hosts[i].Uptime)
	}
	average := sum / float64(len(all))
	factors := make([]float64, len(s.Hosts))
	for i := range factors {
		factors[i] = min(1, p.ramp(s.Hosts[i].Uptime)/average)
	}
	return factors
}

// A youngster is what a picker knows about a new host; the zero value is a settled host.
type youngster struct {
	pace     *pace
	interval int64  // time between two of its connections, in fractions of a pick
	seed     uint64 // the host's, for policies that hash
	share    uint64 // the part of its keys that have moved to it, of 2^64
}

// movers lists the new hosts for policies that hash, nil if there are none.
func movers(s *lb.Snapshot, factors []float64) (young []youngster) {
	for _, i := range ready(s) {
		if factors[i] >= warm || s.Hosts[i].IsLocal() {
			continue
		}
		if young == nil {
			young = make([]youngster, len(s.Hosts))
		}
		n := numbers(s.Hosts[i].ID)
		young[i] = youngster{seed: ^n.next(), share: uint64(factors[i] * (1 << 63) * 2)}
	}
	return young
}

// paced lists the new hosts for other policies, nil if there are none.
func (p *SlowStart) paced(s *lb.Snapshot, factors []float64) (young []youngster) {
	p.mu.Lock()
	defer p.mu.Unlock()
	conns, weight := 0.0, 0.0
	all, still := ready(s), map[string]*pace{}
	for _, i := range all {
		conns, weight = conns+float64(s.Hosts[i].Estimate()), weight+float64(s.Hosts[i].Weight)
	}
	share := p.MaxShare
	if share <= 0 {
		share = slowShare
	}
	for _, i := range all {
		h := &s.Hosts[i]
		has, known := p.young[h.ID]
		behind := float64(h.Estimate())*weight < conns*float64(h.Weight)
		if s.Hosts[i].IsLocal() || factors[i] >= warm && !(known && behind) {
			continue
		}
		if !known {
			has = new(pace)
		}
		if young == nil {
			young = make([]youngster, len(s.Hosts))
		}
		still[h.ID] = has
		young[i] = youngster{pace: has, interval: int64(pick * weight / (share * factors[i] * float64(h.Weight)))}
	}
	p.young = still
	return young
}

// without returns the snapshot with the new hosts marked as not eligible.
func (p *slowStart) without(s *lb.Snapshot) *lb.Snapshot {
	t := *s
	t.Hosts = append([]lb.Host(nil), s.Hosts...)
	for i := range p.young {
		if p.young[i] != (youngster{}) {
			t.Hosts[i].Flags |= lb.Unhealthy
		}
	}
	return &t
}

// A pace spaces the connections of a new host.
type pace struct {
	next atomic.Int64 // when the next one would be due, in fractions of a pick
}

const (
	pick = 1 << 16 // fractions: a host may get only one connection in several thousand
	// burst is how many connections a host may be ahead of its pace. Random choices bunch
	// connections, and a lower limit would turn connections away from hosts that are within
	// bounds.
	burst = 4
)

// allow counts a connection at a time if the pace permits it. It refuses if another
// goroutine counts one at the same moment.
func (p *pace) allow(at, interval int64) bool {
	due := p.next.Load()
	if due-(burst-1)*interval > at {
		return false
	}
	return p.next.CompareAndSwap(due, max(due, at)+interval)
}

type slowStart struct {
	full, settled lb.Picker
	young         []youngster // by host
	picks         *atomic.Int64
	self          int
}

func (p *slowStart) Pick(f lb.Flow, now time.Duration) lb.Choice {
	at := p.picks.Add(1) * pick
	c := p.full.Pick(f, now)
	if c.Action == lb.Redirect {
		if y := &p.young[c.Host]; y.pace != nil && !y.pace.allow(at, y.interval) {
			f.Conn = ^f.Conn // with the same draws, the connection would go to the host's neighbours
			return p.settled.Pick(f, now)
		}
	}
	return c
}

// slowKeys is slowStart for policies that hash.
type slowKeys struct {
	slowStart
	keyer
}

func (p *slowKeys) Pick(f lb.Flow, now time.Duration) lb.Choice {
	c := p.full.Pick(f, now)
	if c.Action == lb.Redirect {
		if y := &p.young[c.Host]; y.seed != 0 && scramble(p.key(f)^y.seed) >= y.share {
			return p.settled.Pick(f, now)
		}
	}
	return c
}
