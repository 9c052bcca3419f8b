package policies

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/util/loadrule"
	"github.com/carom-dpr/carom/lb"
)

// This file has rule 3 of LeastConnections. After a reload or a deploy a host has few connections, but those that it
// lacks are idle, and work comes with new ones. So it catches up at a pace. Each entry host applies that to its own
// clients, also if it is itself the host that is behind.

const (
	// catchUpShare is how much of its share of the new connections a host may get while it is behind. The excess lets
	// lasting connections even out.
	catchUpShare = 9.0 / 8
	// If the mean connection is shorter than minLifetime, connections are work, and a host with many is slow.
	minLifetime = 4 * time.Second
	// A surge is more than surgeBurst clients at more than surgeFactor times the usual rate. These are probably the
	// clients that the host has lost, so they are not paced.
	surgeFactor = 2
	surgeBurst  = 16
	// usualRateMemory is how slowly the usual rate follows the present one.
	usualRateMemory = 8 * time.Second
)

// A catchUpMemory is what the rule keeps in lb.Snapshot.Memory.
type catchUpMemory struct {
	picks    atomic.Int64 // the pacers' clock
	surgeEnd atomic.Int64 // when the latest clients would all have come, at the rate from which on they are a surge

	mu        sync.Mutex
	pacers    map[string]*pacer // by ID; the map is replaced, and never changed
	usualRate float64           // the new connections of the whole cluster in a second
	taken     time.Duration     // the time of the latest snapshot
}

type catchUpKey struct{}

// update takes a snapshot into account. Wrappers build several pickers from copies of one snapshot, in which they mark
// hosts as not eligible. So all hosts count, and a second copy changes nothing.
func (m *catchUpMemory) update(s *lb.Snapshot) (usualRate float64, pacers map[string]*pacer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	var rate float64
	pacers = make(map[string]*pacer, len(s.Hosts))
	for i := range s.Hosts {
		h := &s.Hosts[i]
		rate += h.Rate
		pacers[h.ID] = m.pacers[h.ID]
		if pacers[h.ID] == nil {
			pacers[h.ID] = new(pacer)
		}
	}
	if m.pacers == nil {
		m.usualRate = rate
	}
	step := min(float64(s.Taken-m.taken)/float64(usualRateMemory), 1)
	m.usualRate += max(step, 0) * (min(rate, surgeRate(m.usualRate)) - m.usualRate) // A surge must not become usual.
	m.taken = s.Taken
	m.pacers = pacers
	return m.usualRate, pacers
}

func surgeRate(usualRate float64) float64 { return surgeFactor*usualRate + 1 }

// A catchUp is the rule for one snapshot. Nil limits nothing.
type catchUp struct {
	memory   *catchUpMemory
	hosts    []lb.Host
	compared []int32 // this host and the watched peers
	paces    []pace  // by host
	surgeGap int64   // the time between two clients at the surgeRate, in nanoseconds
}

// A pace says how often a host that is behind may get a connection.
type pace struct {
	*pacer
	interval int64 // on the pacer's clock
}

// newCatchUp returns nil if the rule does not apply. local may be noHost.
func newCatchUp(s *lb.Snapshot, local int, watched []int32) *catchUp {
	if s.Memory == nil {
		return nil
	}
	stored, _ := s.Memory.LoadOrStore(catchUpKey{}, new(catchUpMemory))
	c := &catchUp{memory: stored.(*catchUpMemory), hosts: s.Hosts, compared: slices.Clone(watched)}
	usualRate, pacers := c.memory.update(s)

	var conns, weight float64
	for i := range s.Hosts {
		conns += float64(s.Hosts[i].Estimate())
		if s.Hosts[i].Eligible() {
			weight += float64(s.Hosts[i].Weight)
		}
	}
	if areShort := conns < minLifetime.Seconds()*usualRate; areShort { // by Little's law
		return nil
	}

	if local != noHost {
		c.compared = append(c.compared, int32(local))
	}
	c.surgeGap = int64(float64(time.Second) / surgeRate(usualRate))
	c.paces = make([]pace, len(s.Hosts))
	for _, i := range eligibleHosts(s) {
		h := &s.Hosts[i]
		share := catchUpShare * float64(h.Weight) / weight
		c.paces[i] = pace{pacer: pacers[h.ID], interval: int64(pickUnits / share)}
	}
	return c
}

// A turn says which hosts may get one client. The zero turn allows all.
type turn struct {
	rule    *catchUp
	at      int64         // on the pacers' clock
	fullest loadrule.Load // of the host with the most idle connections for its weight
}

// nextTurn counts a client, and returns its turn.
func (c *catchUp) nextTurn(now time.Duration) turn {
	if c == nil || c.countTowardsSurge(now) {
		return turn{}
	}
	t := c.peek()
	t.at = c.memory.picks.Add(pickUnits)
	return t
}

// countTowardsSurge counts a client, and reports whether it is part of a surge. Clients that are counted at the same
// moment may count as one.
func (c *catchUp) countTowardsSurge(now time.Duration) (isSurge bool) {
	backlog := max(c.memory.surgeEnd.Load()-int64(now), 0) + c.surgeGap
	backlog = min(backlog, (surgeBurst+2)*c.surgeGap) // A surge ends soon after its last client.
	c.memory.surgeEnd.Store(int64(now) + backlog)
	return backlog > surgeBurst*c.surgeGap
}

// peek returns a turn that only knows who is behind.
func (c *catchUp) peek() turn {
	if c == nil {
		return turn{}
	}
	fullest := loadrule.Load{Weight: 1}
	for _, i := range c.compared {
		if load := loadOf(&c.hosts[i]); load.Idle()*fullest.Weight > fullest.Idle()*load.Weight {
			fullest = load
		}
	}
	return turn{rule: c, fullest: fullest}
}

func loadOf(h *lb.Host) loadrule.Load {
	return loadrule.Load{Conns: h.Estimate(), Waiting: int64(h.Waiting.Load()), Weight: int64(h.Weight)}
}

func (t *turn) isBehind(host int) bool {
	if t.rule == nil || host == noHost || t.rule.paces[host].pacer == nil {
		return false
	}
	return loadrule.IsBehind(loadOf(&t.rule.hosts[host]), t.fullest)
}

// skips reports whether a host is behind, and has had its share.
func (t *turn) skips(host int) bool {
	if !t.isBehind(host) {
		return false
	}
	p := t.rule.paces[host]
	return p.next.Load()-p.interval > t.at
}

// charge counts the client for the host that gets it. A host that gets clients out of turn, for lack of another, runs up
// no debt beyond two of them.
func (t *turn) charge(host int) {
	if t.isBehind(host) {
		p := t.rule.paces[host]
		due := max(p.next.Load(), t.at) + p.interval
		p.next.Store(min(due, t.at+2*p.interval))
	}
}
