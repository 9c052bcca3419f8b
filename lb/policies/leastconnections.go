package policies

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// LeastConnections is the default policy. It chooses the host with the fewest connections for its weight,
// among those whose counts are fresh: this host, the peers that push their counts (see [lb.Host.FreshConns]),
// and hosts whose Age is 0. Idle hosts come first, whatever their weight, and this host wins a tie. That
// balances as well as a central balancer does.
//
// While no peer's count is fresh, it is [PowerOfD] with its defaults. Old counts would make all entry hosts
// redirect to the same host (Mitzenmacher, "How Useful Is Old Information?", IEEE TPDS 11(1), 2000).
//
// Sources: Aversa and Bestavros, "Load Balancing a Cluster of Web Servers using Distributed Packet
// Rewriting", 1999. Idle hosts come first as in IPVS's scheduler "never queue" (ip_vs_nq.c).
type LeastConnections struct {
	// Gain is the same as in [PowerOfD], but 0 means 1, which is the rule of the paper: any gain is enough.
	// The policy raises it where a pushed count may be wrong by more: on large hosts, and in a burst of
	// connections.
	Gain int
	// MaxAge is the age up to which a report counts as fresh, too, when the snapshot is made. Set it only where no
	// counts are pushed, hosts are few, and connections last for several report periods.
	MaxAge time.Duration
}

// Build implements [lb.Policy].
func (p LeastConnections) Build(s *lb.Snapshot) lb.Picker {
	l := &leastConnections{fallback: PowerOfD{}.build(s), watch: s.Watch, maxAge: p.MaxAge, margin: marginFor(p.Gain, 1)}
	for _, i := range l.fallback.peers {
		if h := &s.Hosts[i]; h.Notice != nil || h.Age <= p.MaxAge {
			l.watched = append(l.watched, i)
		}
	}
	l.lastPick.Store(math.MinInt64)
	return l
}

type leastConnections struct {
	fallback *powerOfD // chooses by old counts
	watched  []int32   // the peers whose counts may be fresh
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
	best, pushed := p.lightestFresh(&d)
	if best.host < 0 {
		return p.fallback.Pick(f, now)
	}
	p.offerUnwatched(&best, &d)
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
		margin += lb.NoticeStep(own) - 1
	}
	if pushed && inBurst {
		margin++
	}
	return p.fallback.localOr(&best, margin)
}

// lightestFresh returns the lightest of the peers whose counts are fresh, and whether any of these was pushed.
func (p *leastConnections) lightestFresh(d *draws) (_ lightest, anyPushed bool) {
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
		anyPushed = anyPushed || pushed
		if conns == 0 {
			idle.offerCount(int(i), conns, h, d)
		} else {
			busy.offerCount(int(i), conns, h, d)
		}
	}
	if idle.host >= 0 {
		return idle, anyPushed
	}
	return busy, anyPushed
}

// offerUnwatched lets a random peer with an old count replace best, if it would be lighter even with twice
// its reported count. So a flash crowd reaches all hosts, and not only the watched ones. A watched peer whose
// notices are lost must not stay idle either, so its count is not doubled.
func (p *leastConnections) offerUnwatched(best *lightest, d *draws) {
	i := p.fallback.peers[d.below(uint64(len(p.fallback.peers)))]
	h := &p.fallback.hosts[i]
	if _, pushed := h.FreshConns(); pushed || h.Age <= p.maxAge || best.load <= 2*defaultGain {
		return
	}
	conns, allowance := h.Estimate(), int64(defaultGain)
	if h.Notice == nil {
		allowance += int64(h.Conns)
	}
	if best.compare(conns+1+allowance, int64(h.Weight)) < 0 {
		best.offerCount(int(i), conns, h, d)
	}
}

// LocalQuota implements [lb.QuotaPicker]. With pushed counts it promises only half of the room: peers that
// watch this host see that room, too, and will use it.
func (p *leastConnections) LocalQuota() int {
	best, pushed := p.lightestFresh(new(draws))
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
		return room / 2
	}
	return room
}
