package policies

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/util/loadrule"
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
//  3. A host that has returned, or has suddenly lost most of its connections as in a reload, catches up slowly. While
//     it lacks many idle connections, and for a minute at most, it gets only 9/8 of its weight's share of the new
//     ones, or its usual share if that is more. That does not hold in a surge of clients. The rule needs
//     [lb.Snapshot.Memory], [lb.Snapshot.Excluded] and [lb.Host.Rate], which a node supplies.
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
	l := &leastConnections{
		fallback: PowerOfD{}.build(s),
		watch:    s.Watch,
		maxAge:   p.MaxAge,
		margin:   marginFor(p.Gain, 1),
	}
	for _, i := range l.fallback.peers {
		if h := &s.Hosts[i]; h.Notice != nil || h.Age <= p.MaxAge {
			l.watched = append(l.watched, i)
		}
	}
	local := l.fallback.local
	if local != noHost && !p.IgnoreWaiting && s.Hosts[local].Waiting != (lb.Gauge{}) {
		l.queued = &s.Hosts[local]
	}
	if !p.IgnoreWaiting {
		l.catchUp = newCatchUp(s, local, l.watched)
	}
	l.lastPick.Store(math.MinInt64)
	return l
}

type leastConnections struct {
	fallback *powerOfD // chooses by old counts
	watched  []int32   // the peers whose counts may be fresh
	queued   *lb.Host  // the local host, or nil if queues are not compared
	watch    func()    // the snapshot's Watch
	catchUp  *catchUp
	maxAge   time.Duration
	margin   int64        // how many more connections than a peer this host may have, and still serve
	lastPick atomic.Int64 // the time of the last choice
}

// burstGap is the longest time between two connections of a burst. Peers probably get connections as well
// then, and their latest notices are still in flight.
const burstGap = 2 * time.Millisecond

func (p *leastConnections) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if p.watch != nil {
		p.watch()
	}
	t := p.catchUp.nextTurn(now)
	c := p.choose(f, &t, now)
	if c.Action == lb.Redirect {
		t.charge(c.Host)
	} else {
		t.charge(p.fallback.local)
	}
	return c
}

func (p *leastConnections) choose(f lb.Flow, t *turn, now time.Duration) lb.Choice {
	previousPick := time.Duration(p.lastPick.Swap(int64(now)))
	inBurst := previousPick > now-burstGap
	d := draws(f.Conn)
	if host, _ := p.findRelief(t, &d); host != noHost {
		return lb.Choice{Action: lb.Redirect, Host: host}
	}
	limit := queueLimitOf(p.queued)
	best, fresh, pushed := p.lightestFresh(limit, t, &d)
	switch {
	case !fresh:
		return p.fallback.Pick(f, now)
	case best.host == noHost:
		return lb.Choice{}
	}
	p.offerUnwatched(&best, limit, t, &d)
	if p.fallback.local == noHost || t.skips(p.fallback.local) {
		return lb.Choice{Action: lb.Redirect, Host: best.host}
	}
	own := p.fallback.hosts[p.fallback.local].Estimate()
	margin := p.margin
	switch {
	case own == 0 && !best.isIdle():
		return lb.Choice{}
	case own > margin && best.isIdle():
		return lb.Choice{Action: lb.Redirect, Host: best.host}
	}
	if pushed {
		margin += loadrule.NoticeStep(own) - 1 // a busy peer pushes its count only in steps
		if inBurst {
			margin++
		}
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
	return queueLimit{waiting: loadrule.QueueLimit(int64(h.Waiting.Load())), weight: int64(h.Weight)}
}

func (l queueLimit) isExceeded(waiting int64, weight uint16) bool {
	return waiting*l.weight > l.waiting*int64(weight)
}

// findRelief returns the peer that should relieve this host's longer queue, or noHost. This is rule 1 of
// [LeastConnections]. room is how many of the next connections the rule leaves here, even if all of them wait.
func (p *leastConnections) findRelief(t *turn, d *draws) (host int, room int64) {
	best := lightest{host: noHost}
	room = math.MaxInt32
	if p.queued == nil {
		return best.host, room
	}
	own := loadrule.Load{
		Conns:   p.queued.Estimate(),
		Waiting: int64(p.queued.Waiting.Load()) - p.margin,
		Weight:  int64(p.queued.Weight),
	}
	for _, i := range p.watched {
		h := &p.fallback.hosts[i]
		if _, pushed := h.FreshConns(); !pushed && h.Age > 0 {
			continue
		}
		peer := loadOf(h)
		untilRelief := loadrule.RoomBeforeRelief(own, peer)
		room = min(room, untilRelief)
		if untilRelief == 0 && !t.skips(int(i)) {
			best.offerCount(int(i), peer.Waiting, h, d)
		}
	}
	return best.host, room
}

// lightestFresh returns the lightest of the peers whose counts are fresh and whose queues are within the limit. It also
// reports whether any peer's count is fresh, and whether any was pushed.
func (p *leastConnections) lightestFresh(limit queueLimit, t *turn, d *draws) (_ lightest, anyFresh, anyPushed bool) {
	idle := lightest{host: noHost}
	busy := lightest{host: noHost}
	for _, i := range p.watched {
		h := &p.fallback.hosts[i]
		conns, pushed := h.FreshConns()
		if !pushed && h.Age > p.maxAge {
			continue
		}
		if !pushed {
			conns = h.Estimate()
		}
		anyFresh = true
		anyPushed = anyPushed || pushed
		knowsQueue := pushed || h.Age == 0
		hasLongerQueue := knowsQueue && limit.isExceeded(int64(h.Waiting.Load()), h.Weight)
		if hasLongerQueue || t.skips(int(i)) {
			continue
		}
		if conns == 0 {
			idle.offerCount(int(i), conns, h, d)
		} else {
			busy.offerCount(int(i), conns, h, d)
		}
	}
	if idle.host != noHost {
		return idle, anyFresh, anyPushed
	}
	return busy, anyFresh, anyPushed
}

// offerUnwatched lets a random peer with an old count replace best, if it would be lighter even with twice
// its reported count. So a flash crowd reaches all hosts, and not only the watched ones. A watched peer whose
// notices are lost must not stay idle either, so its count is not doubled.
func (p *leastConnections) offerUnwatched(best *lightest, limit queueLimit, t *turn, d *draws) {
	i := p.fallback.peers[d.below(uint64(len(p.fallback.peers)))]
	h := &p.fallback.hosts[i]
	_, pushed := h.FreshConns()
	isFresh := pushed || h.Age <= p.maxAge
	bestIsNearlyIdle := best.load <= 2*defaultGain
	if isFresh || bestIsNearlyIdle || t.skips(int(i)) {
		return
	}
	conns := h.Estimate()
	allowance := int64(defaultGain) // for what the peer may have got since its report
	if h.Notice == nil {
		// The peer's queue is unknown. At worst, as after a reload, all its connections are waiting.
		if limit.isExceeded(conns, h.Weight) {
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
	if t := p.catchUp.peek(); t.isCatchingUp(p.fallback.local) {
		return 0 // Pick must pace each client.
	}
	// No peer is left out for its queue, since this host's own queue may grow with the next connections.
	best, _, pushed := p.lightestFresh(queueLimit{}, new(turn), new(draws))
	if best.host == noHost {
		return p.fallback.LocalQuota()
	}
	if p.fallback.local == noHost {
		return 0
	}
	room := p.fallback.localQuota(&best, p.margin)
	own := p.fallback.hosts[p.fallback.local].Estimate()
	switch {
	case best.isIdle():
		room = min(room, int(max(p.margin+1-own, 0)))
	case own == 0:
		room = max(room, 1)
	}
	if pushed {
		room /= 2
	}
	_, untilRelief := p.findRelief(new(turn), new(draws))
	return min(room, int(untilRelief))
}
