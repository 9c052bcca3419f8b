package policies

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/util/noticestep"
	"github.com/carom-dpr/carom/internal/util/queuerule"
	"github.com/carom-dpr/carom/lb"
)

// LeastConnections is the default policy. It chooses the host with the fewest connections for its weight,
// among those whose counts are fresh: this host, the peers that push their counts (see [lb.Host.FreshConns]),
// and hosts whose Age is 0. Idle hosts come first, whatever their weight, and this host wins a tie. That
// balances nearly as well as a central balancer does.
//
// Idle connections are no work, so the policy also compares the hosts' queues, [lb.Host.Waiting]. It follows either
// count only where the other does not contradict it:
//
//  1. If this host's queue is longer than those of peers that have at most 9/8 of its connections, the one of these
//     peers with the shortest queue is chosen.
//  2. Otherwise the connections decide, but no peer is chosen whose queue is longer than this host's.
//
// A queue is longer than one of n if it exceeds n + n/4 + 2, relative to weight. A host that may not serve has no
// queue to compare with, and goes by connections.
//
// Distant peers get only the [Spillover].
//
// While no peer's count is fresh, it is [PowerOfD] with its defaults. Old counts would make all entry hosts
// redirect to the same host (Mitzenmacher, "How Useful Is Old Information?", IEEE TPDS 11(1), 2000).
//
// Sources: Aversa and Bestavros, "Load Balancing a Cluster of Web Servers using Distributed Packet
// Rewriting", 1999. Idle hosts come first as in IPVS's scheduler "never queue" (ip_vs_nq.c).
type LeastConnections struct {
	// Gain is the same as in [PowerOfD], but 0 means 1, which is the rule of the paper: any gain is enough.
	// The policy raises it where a pushed count may be wrong by more: on busy hosts, and in a burst of
	// connections.
	Gain int
	// MaxAge is the age up to which a report counts as fresh, too, when the snapshot is made. Set it only where no
	// counts are pushed, hosts are few, and connections last for several report periods.
	MaxAge time.Duration
	// IgnoreWaiting makes the connections alone decide among near hosts, as in the paper.
	IgnoreWaiting bool
}

// Build implements [lb.Policy].
func (p LeastConnections) Build(s *lb.Snapshot) lb.Picker { return withSpillover(s, p.build) }

func (p LeastConnections) build(s *lb.Snapshot) lb.Picker {
	l := &leastConnections{fallback: PowerOfD{}.build(s), watch: s.Watch, maxAge: p.MaxAge, margin: marginFor(p.Gain, 1)}
	for _, i := range l.fallback.peers {
		if h := &s.Hosts[i]; h.Notice != nil || h.Age <= p.MaxAge {
			l.watched = append(l.watched, i)
		}
	}
	if i := l.fallback.local; i >= 0 && !p.IgnoreWaiting && s.Hosts[i].Waiting != (lb.Gauge{}) {
		l.queued = &s.Hosts[i]
	}
	l.lastPick.Store(math.MinInt64)
	return l
}

type leastConnections struct {
	fallback *powerOfD // chooses by old counts
	watched  []int32   // the peers whose counts may be fresh
	queued   *lb.Host  // the local host, or nil if queues are not compared
	watch    func()
	maxAge   time.Duration
	margin   int64
	lastPick atomic.Int64 // the time of the last choice
}

// burstGap is the longest time between two connections of a burst. Peers probably get connections as well
// then, and their latest notices are still in flight.
const burstGap = 2 * time.Millisecond

func (p *leastConnections) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if p.watch != nil {
		p.watch()
	}
	inBurst := p.lastPick.Swap(int64(now)) > int64(now-burstGap)
	d := draws(f.Conn)
	if host, _ := p.findRelief(&d); host >= 0 {
		return lb.Choice{Action: lb.Redirect, Host: host}
	}
	limit := queueLimitOf(p.queued)
	best, fresh, pushed := p.lightestFresh(limit, &d)
	switch {
	case !fresh:
		return p.fallback.Pick(f, now)
	case best.host < 0:
		return lb.Choice{}
	}
	p.offerUnwatched(&best, limit, &d)
	if p.fallback.local < 0 {
		return lb.Choice{Action: lb.Redirect, Host: best.host}
	}
	own, margin := p.fallback.hosts[p.fallback.local].Estimate(), p.margin
	switch {
	case own == 0 && !best.isIdle():
		return lb.Choice{}
	case own > margin && best.isIdle():
		return lb.Choice{Action: lb.Redirect, Host: best.host}
	}
	if pushed {
		margin += noticestep.At(own) - 1
	}
	if pushed && inBurst {
		margin++
	}
	return p.fallback.localOr(&best, margin)
}

// A queueLimit is the longest queue, at a weight, that is not clearly longer than some host's. No queue exceeds
// the zero queueLimit.
type queueLimit struct{ waiting, weight int64 }

func queueLimitOf(h *lb.Host) queueLimit {
	if h == nil {
		return queueLimit{}
	}
	return queueLimit{queuerule.Limit(int64(h.Waiting.Load())), int64(h.Weight)}
}

func (l queueLimit) isExceeded(waiting int64, weight uint16) bool {
	return waiting*l.weight > l.waiting*int64(weight)
}

// findRelief returns the peer that the first rule chooses, or -1. room is how many of the next connections that rule
// leaves here, even if all of them wait.
func (p *leastConnections) findRelief(d *draws) (host int, room int64) {
	best, room := lightest{host: -1}, int64(math.MaxInt32)
	if p.queued == nil {
		return best.host, room
	}
	own := queuerule.Load{Conns: p.queued.Estimate(), Waiting: int64(p.queued.Waiting.Load()) - p.margin, Weight: int64(p.queued.Weight)}
	for _, i := range p.watched {
		h := &p.fallback.hosts[i]
		if _, pushed := h.FreshConns(); !pushed && h.Age > 0 {
			continue
		}
		peer := queuerule.Load{Conns: h.Estimate(), Waiting: int64(h.Waiting.Load()), Weight: int64(h.Weight)}
		missing := queuerule.RoomBeforeRelief(own, peer)
		room = min(room, missing)
		if missing == 0 {
			best.offerCount(int(i), peer.Waiting, h, d)
		}
	}
	return best.host, room
}

// lightestFresh returns the lightest of the peers whose counts are fresh and whose queues are within the limit. It also
// reports whether any peer's count is fresh, and whether any was pushed.
func (p *leastConnections) lightestFresh(limit queueLimit, d *draws) (_ lightest, anyFresh, anyPushed bool) {
	idle, busy := lightest{host: -1}, lightest{host: -1}
	for _, i := range p.watched {
		h := &p.fallback.hosts[i]
		conns, pushed := h.FreshConns()
		if !pushed && h.Age > p.maxAge {
			continue
		}
		if !pushed {
			conns = h.Estimate()
		}
		anyFresh, anyPushed = true, anyPushed || pushed
		switch {
		case (pushed || h.Age == 0) && limit.isExceeded(int64(h.Waiting.Load()), h.Weight):
		case conns == 0:
			idle.offerCount(int(i), conns, h, d)
		default:
			busy.offerCount(int(i), conns, h, d)
		}
	}
	if idle.host >= 0 {
		return idle, anyFresh, anyPushed
	}
	return busy, anyFresh, anyPushed
}

// offerUnwatched lets a random peer with an old count replace best, if it would be lighter even with twice
// its reported count. So a flash crowd reaches all hosts, and not only the watched ones. A watched peer whose
// notices are lost must not stay idle either, so its count is not doubled.
func (p *leastConnections) offerUnwatched(best *lightest, limit queueLimit, d *draws) {
	i := p.fallback.peers[d.below(uint64(len(p.fallback.peers)))]
	h := &p.fallback.hosts[i]
	if _, pushed := h.FreshConns(); pushed || h.Age <= p.maxAge || best.load <= 2*defaultGain {
		return
	}
	conns, allowance := h.Estimate(), int64(defaultGain)
	if h.Notice == nil {
		if limit.isExceeded(conns, h.Weight) { // its queue is unknown, and after a reload all its connections are in it
			return
		}
		allowance += int64(h.Conns)
	}
	if best.compare(conns+1+allowance, int64(h.Weight)) < 0 {
		best.offerCount(int(i), conns, h, d)
	}
}

// LocalQuota implements [lb.QuotaPicker]. With pushed counts it promises only half of the room: peers that
// watch this host see that room, too, and will use it.
func (p *leastConnections) LocalQuota() int {
	best, _, pushed := p.lightestFresh(queueLimit{}, new(draws)) // the limit grows with the next connections
	if best.host < 0 {
		return p.fallback.LocalQuota()
	}
	if p.fallback.local < 0 {
		return 0
	}
	room, own := p.fallback.localQuota(&best, p.margin), p.fallback.hosts[p.fallback.local].Estimate()
	switch {
	case best.isIdle():
		room = min(room, int(max(p.margin+1-own, 0)))
	case own == 0:
		room = max(room, 1)
	}
	if pushed {
		room /= 2
	}
	_, untilRelief := p.findRelief(new(draws))
	return min(room, int(untilRelief))
}
