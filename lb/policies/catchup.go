package policies

import (
	"maps"
	"math"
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
//
// Being behind is no reason for a pace, since all hosts are behind one at which downloads pile up. Their pace would
// force still more clients onto that host. So catching up begins with an event, and it ends.

const (
	// maxCatchUp is the longest time for which a host catches up.
	maxCatchUp = time.Minute
	// catchUpShare is how much of its share of the new connections a host may get while it catches up. The excess lets
	// lasting connections even out.
	catchUpShare = 9.0 / 8
	// catchUpBurst is how many connections it may get in a row.
	catchUpBurst = 2

	// A surge is more than surgeBurst clients at more than surgeFactor times the usual rate. These are probably the
	// clients that the host has lost, so they are not paced.
	surgeFactor = 2
	surgeBurst  = 16

	// usualRateMemory is how slowly the usual rate follows the present one.
	usualRateMemory = 8 * time.Second
	// A host's usual connections are those that it has had for crowdSeconds, so the end of a briefer crowd is no loss.
	crowdSeconds = 10
	// usualConnsMemory is how slowly the usual connections follow those. It is short, so that only a sudden fall is a loss.
	usualConnsMemory = 2 * time.Second
	// lossMargin keeps the fluctuation of a small count from looking like a loss.
	lossMargin = 8
)

// A catchUpMemory is what the rule keeps in lb.Snapshot.Memory.
type catchUpMemory struct {
	picks    atomic.Int64 // the pacers' clock
	surgeEnd atomic.Int64 // when the latest clients would all have come, at the rate from which on they are a surge

	mu    sync.Mutex
	hosts map[string]*hostHistory // by ID
	taken time.Duration           // the time of the latest snapshot
}

type catchUpKey struct{}

// A hostHistory is what the rule remembers about one host.
type hostHistory struct {
	pacer      pacer
	usualRate  float64       // its new connections in a second
	usualConns float64       // its open connections
	lows       recentLows    // of its open connections
	pacedUntil time.Duration // when its catching up ends at the latest, or 0 if it has caught up
	fullCount  int64         // the connections that would have made it as full as the fullest host, when that began
	wasAway    bool          // the latest snapshot has excluded the host
	listedAt   time.Duration // the time of the latest snapshot that had the host
}

// lossThreshold returns the count below which the host has suddenly lost most of its connections.
func (h *hostHistory) lossThreshold() int64 { return int64(h.usualConns/2) - lossMargin }

// begin lets the host catch up from now on.
func (h *hostHistory) begin(load, fullest loadrule.Load, now time.Duration) {
	h.pacedUntil = now + maxCatchUp
	h.usualConns = float64(load.Conns)
	h.fullCount = fullest.Idle() * load.Weight / fullest.Weight
}

// needsPace reports whether the host is still behind, and a pace can change that. If it now lacks more connections than
// the fullest host had at first, then they pile up there, and a pace would make that worse.
func (h *hostHistory) needsPace(load, fullest loadrule.Load) bool {
	refilled := load
	refilled.Conns += h.fullCount
	return loadrule.IsBehind(load, fullest) && !loadrule.IsBehind(refilled, fullest)
}

// update takes a snapshot into account. The caller holds mu.
//
// Wrappers build several pickers from copies of one snapshot, in which they mark hosts as not eligible. So update reads
// no flags, but Excluded, which wrappers leave alone. A second copy changes nothing.
func (m *catchUpMemory) update(s *lb.Snapshot) {
	elapsed := max(s.Taken-m.taken, 0)
	m.taken = s.Taken
	fullest := loadrule.Load{Weight: 1}
	for i := range s.Hosts {
		if s.Hosts[i].Weight > 0 {
			fullest = fuller(fullest, loadOf(&s.Hosts[i]))
		}
	}
	for i := range s.Hosts {
		h := &s.Hosts[i]
		load := loadOf(h)
		history, isKnown := m.hosts[h.ID]
		if !isKnown {
			// The host has joined, or this router has just started and cannot tell.
			history = &hostHistory{usualRate: h.Rate, lows: newRecentLows(load.Conns, s.Taken), wasAway: true}
			m.hosts[h.ID] = history
		}
		history.listedAt = s.Taken

		_, isAway := s.Excluded[h.ID]
		hasReturned := history.wasAway && !isAway
		history.wasAway = isAway
		if hasReturned || load.Conns < history.lossThreshold() {
			history.begin(load, fullest, s.Taken)
		}
		if !history.needsPace(load, fullest) {
			history.pacedUntil = 0
		}
		lasting := history.lows.add(load.Conns, s.Taken)
		history.usualConns = follow(history.usualConns, float64(lasting), elapsed, usualConnsMemory)
	}
	maps.DeleteFunc(m.hosts, func(_ string, h *hostHistory) bool { return h.listedAt != s.Taken })
	m.followRates(s, elapsed)
}

// recentLows has the lowest value of a count in the present second, and in each of the crowdSeconds before it.
type recentLows struct {
	bySecond [crowdSeconds + 1]int64 // the present second comes first
	second   time.Duration           // when the present second began
}

func newRecentLows(count int64, now time.Duration) recentLows {
	r := recentLows{second: now}
	for i := range r.bySecond {
		r.bySecond[i] = count
	}
	return r
}

// add notes the present count, and returns the lowest recent one.
func (r *recentLows) add(count int64, now time.Duration) (lowest int64) {
	passed := (now - r.second) / time.Second
	r.second += passed * time.Second
	for range min(int(passed), len(r.bySecond)) {
		copy(r.bySecond[1:], r.bySecond[:])
		r.bySecond[0] = count
	}
	r.bySecond[0] = min(r.bySecond[0], count)
	return slices.Min(r.bySecond[:])
}

// followRates updates the usual rates of all hosts. A surge must not become usual, so it counts only in part.
func (m *catchUpMemory) followRates(s *lb.Snapshot, elapsed time.Duration) {
	var rate float64
	for i := range s.Hosts {
		rate += s.Hosts[i].Rate
	}
	countedPart := min(m.surgeRate(s)/rate, 1)
	for i := range s.Hosts {
		history := m.hosts[s.Hosts[i].ID]
		history.usualRate = follow(history.usualRate, countedPart*s.Hosts[i].Rate, elapsed, usualRateMemory)
	}
}

// surgeRate returns the new connections in a second from which on clients are a surge.
func (m *catchUpMemory) surgeRate(s *lb.Snapshot) float64 {
	var usualRate float64
	for i := range s.Hosts {
		usualRate += m.hosts[s.Hosts[i].ID].usualRate
	}
	return surgeFactor*usualRate + 1
}

// follow returns the next value of a moving average, which forgets the past within about the time memory.
func follow(average, present float64, elapsed, memory time.Duration) float64 {
	step := min(float64(elapsed)/float64(memory), 1)
	return average + step*(present-average)
}

// A catchUp is the rule for one snapshot. Nil limits nothing.
type catchUp struct {
	memory   *catchUpMemory
	hosts    []lb.Host
	compared []int32        // this host and the watched peers
	limits   []catchUpLimit // by host
	surgeGap int64          // the time between two clients at the surgeRate, in nanoseconds
}

// A catchUpLimit says when a host is paced, and how. The zero limit never applies.
type catchUpLimit struct {
	pace
	// below is the count of connections below which the host catches up. So a loss takes effect with the host's notice,
	// before the next snapshot shows it.
	below int64
}

// newCatchUp returns nil if the snapshot has no Memory. local may be noHost.
func newCatchUp(s *lb.Snapshot, local int, watched []int32) *catchUp {
	if s.Memory == nil {
		return nil
	}
	stored, _ := s.Memory.LoadOrStore(catchUpKey{}, &catchUpMemory{hosts: make(map[string]*hostHistory), taken: s.Taken})
	m := stored.(*catchUpMemory)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.update(s)

	c := &catchUp{
		memory:   m,
		hosts:    s.Hosts,
		compared: slices.Clone(watched),
		limits:   m.limits(s),
		surgeGap: int64(float64(time.Second) / m.surgeRate(s)),
	}
	if local != noHost {
		c.compared = append(c.compared, int32(local))
	}
	return c
}

// limits returns the limit of each host of a snapshot. The caller holds mu.
func (m *catchUpMemory) limits(s *lb.Snapshot) []catchUpLimit {
	eligible := eligibleHosts(s)
	var weight, usualRate float64
	for _, i := range eligible {
		weight += float64(s.Hosts[i].Weight)
		usualRate += m.hosts[s.Hosts[i].ID].usualRate
	}
	limits := make([]catchUpLimit, len(s.Hosts))
	for _, i := range eligible {
		h := &s.Hosts[i]
		history := m.hosts[h.ID]

		// A fast host may usually serve far more than its weight says. The others could not take that over.
		usualShare := history.usualRate / max(usualRate, 1)
		share := max(catchUpShare*float64(h.Weight)/weight, usualShare)
		limits[i] = catchUpLimit{pace: history.pacer.limitTo(share, catchUpBurst), below: history.lossThreshold()}
		if s.Taken < history.pacedUntil {
			limits[i].below = math.MaxInt64
		}
	}
	return limits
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

// peek returns a turn that only knows who catches up.
func (c *catchUp) peek() turn {
	if c == nil {
		return turn{}
	}
	fullest := loadrule.Load{Weight: 1}
	for _, i := range c.compared {
		fullest = fuller(fullest, loadOf(&c.hosts[i]))
	}
	return turn{rule: c, fullest: fullest}
}

func loadOf(h *lb.Host) loadrule.Load {
	return loadrule.Load{Conns: h.Estimate(), Waiting: int64(h.Waiting.Load()), Weight: int64(h.Weight)}
}

// fuller returns the load with more idle connections for its weight.
func fuller(a, b loadrule.Load) loadrule.Load {
	if b.Idle()*a.Weight > a.Idle()*b.Weight {
		return b
	}
	return a
}

func (t *turn) isCatchingUp(host int) bool {
	if t.rule == nil || host == noHost {
		return false
	}
	load := loadOf(&t.rule.hosts[host])
	return load.Conns < t.rule.limits[host].below && loadrule.IsBehind(load, t.fullest)
}

// skips reports whether a host catches up, and has had its share.
func (t *turn) skips(host int) bool {
	return t.isCatchingUp(host) && !t.rule.limits[host].allows(t.at)
}

// charge counts the client for the host that gets it. A client that the host gets out of turn, for lack of another host,
// does not count.
func (t *turn) charge(host int) {
	if t.isCatchingUp(host) {
		t.rule.limits[host].take(t.at)
	}
}
