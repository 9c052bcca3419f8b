package policies

import (
	"math"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// PowerOfD is the power of d choices. It compares D hosts: this
// host, whose count is exact, and random others. The connection goes to another host only
// if that saves at least Gain connections, and never if this host has none. If this host may not get connections, the
// lightest of D random peers gets it; if no peer may, this host serves it.
//
// Sources: Azar, Broder, Karlin and Upfal, "Balanced Allocations", SIAM J. Comput. 29(1),
// 1999, and Mitzenmacher, "How Useful Is Old Information?", IEEE TPDS 11(1), 2000. Two
// choices are exponentially better than one, and stay good if the load information is old,
// because they do not send everybody to the same host. Here one of the choices is free,
// since looking at this host costs nothing.
//
// Peers with a price get only the [Spillover], and [lb.Host.Relayed] ones get a client only if the connections differ by
// more than chance explains. Without distant peers, it needs only the periodic reports, and causes no load notices.
// [LeastConnections] balances better, and follows this rule by itself while it has no fresh counts.
//
// With a D of 2 it can overload slow hosts, even if their weights are right. A D of 3 helps there, and
// redirects more. With old reports and a large D, many entry hosts agree on the same host.
type PowerOfD struct {
	// D is the number of hosts compared, including this host; 0 means 2. More than 8
	// counts as 8, and more than there are hosts counts as all.
	D int
	// Gain is the minimum difference in connections for a redirect. Weights count, and a fraction of a
	// connection counts as a whole one. 1 means any gain. 0 means 2, which saves three redirects in ten and
	// costs 5 % of mean response time (ten hosts, load 0.9, reports five mean service times apart).
	Gain int
}

// maxD is the greatest number of hosts that a policy draws for one connection, so that a
// pick needs no memory beyond its stack. More than eight choices would hardly help.
const maxD = 8

const (
	defaultD    = 2
	defaultGain = 2
)

// Build implements [lb.Policy].
func (p PowerOfD) Build(s *lb.Snapshot) lb.Picker {
	return withSpillover(s, withRelayMargin(func(s *lb.Snapshot) lb.Picker { return p.build(s) }))
}

func (p PowerOfD) build(s *lb.Snapshot) *powerOfD {
	c := candidatesOf(s)
	return &powerOfD{
		candidates: c,
		draw:       c.peersToDraw(p.D),
		margin:     marginFor(p.Gain, defaultGain),
		least:      c.lightestPeer(draws(0)).host,
	}
}

type powerOfD struct {
	candidates
	draw   int   // how many peers a pick draws
	margin int64 // how many more connections than a peer this host may have, and still serve
	least  int   // the peer that was the lightest when the snapshot was made, or noHost
}

func (p *powerOfD) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	var set [maxD]int32
	d := draws(f.Conn)
	best := lightest{host: noHost}
	drawn := d.subset(p.draw, len(p.peers), &set)
	for n, k := range drawn {
		drawn[n] = p.peers[k]
	}
	best.considerAll(drawn, p.hosts, &d)
	return p.localOr(&best, p.margin)
}

// LocalQuota implements [lb.QuotaPicker]. Any peer may be drawn, so it compares with the lightest one. Another
// one may be lighter by now, but only by connections that have ended since the snapshot.
func (p *powerOfD) LocalQuota() int {
	best := lightest{host: noHost}
	if p.least != noHost {
		best.consider(p.least, &p.hosts[p.least], new(draws))
	}
	return p.localQuota(&best, p.margin)
}

// marginFor returns how many more connections this host may have and still serve the new one. It is limited
// so that sums with it cannot overflow.
func marginFor(gain, def int) int64 {
	if gain <= 0 {
		gain = def
	}
	return int64(min(gain-1, math.MaxInt32))
}
