package probe

import (
	"math/rand/v2"
	"slices"
	"time"
)

// This file tells the loss of one path from that of this host's own link. All probes cross that link, so when it is
// full, every path is lossy. The measurements of loss.go cannot tell the two apart, since they end at different times.
//
// So a lossy path is blamed only after a comparison with a control group: the path and those to a few other peers get
// the same number of probes, at the same moments. Paths that seem sound are preferred, so that bad peers do not excuse
// each other. The comparison is repeated for as long as the path is lossy.
//
// Limit: a host with one peer has no control group, so it always blames the path. And comparisons take turns, so with n
// lossy paths, each is compared only every 8n s.
//
// Limit: if nearly all peers are behind bad links, such as both in a cluster of three, this host takes the loss for its
// own link's, and goes on redirecting. The policy stay on this host avoids them until they are repaired.

const (
	// comparedProbes is how many probes each path gets in a comparison. They are measureInterval apart.
	comparedProbes = 40
	// comparisonSteps also includes the time to wait for the last replies. A comparison counts steps instead of time, so
	// that a router that has stalled reads its replies first.
	comparisonSteps = comparedProbes + int(maxReplyGap/measureInterval)
	// maxControls is the greatest size of the control group.
	maxControls = 4
	// minLost is how many probes must be lost for any conclusion.
	minLost = 2
	// A path is blamed if it loses more than blameRatio times as much as the median of the control group, which chance
	// seldom causes. It stays blamed while it loses more than blamedRatio times as much.
	blameRatio  = 4
	blamedRatio = 2
)

// A comparison finds out whether a lossy path loses more than others.
type comparison struct {
	meter  *lossMeter
	series []lossSeries // that of the lossy path, and then the control group
	steps  int
}

// A lossSeries is the probes of one path in a comparison.
type lossSeries struct {
	path       *probedPath
	model      candidate
	unanswered int
}

func newLossSeries(x *probedPath) lossSeries {
	return lossSeries{path: x, model: candidate{mode: x.best.mode, mtu: x.best.mtu, seq: rand.Uint32() &^ alertBit}}
}

// compareLoss advances the comparison by a step, and returns its next probes. It starts one if that is due.
func (p *pathTable) compareLoss(now time.Time, log lossLog) (probes []probe) {
	if p.isLinkLossy && !p.suspectsLink() {
		p.isLinkLossy = false
		log(ownLink, 0)
	}
	if p.comparison == nil {
		p.comparison = p.startComparison(now)
	}
	c := p.comparison
	if c == nil {
		return nil
	}
	c.steps++
	switch {
	case len(c.series) == 1, c.steps > comparisonSteps:
		p.comparison = nil
		p.nextComparison = now.Add(remeasureAfter)
		c.meter.comparedAt = now
		p.assignBlame(c, log)
	case c.steps <= comparedProbes:
		for _, i := range rand.Perm(len(c.series)) { // a queue that is nearly full takes only the first
			s := &c.series[i]
			s.unanswered++
			probes = append(probes, s.path.newProbe(&s.model, now))
		}
	}
	return probes
}

// startComparison returns a comparison for the lossy path that has waited longest, or nil if none is due. Comparisons
// have pauses between them, since their probes may load a full link. Only a path's first need not wait, unless the link
// is known to be lossy.
func (p *pathTable) startComparison(now time.Time) *comparison {
	var next *lossMeter
	for _, m := range p.meters {
		isOlder := next == nil || m.comparedAt.Before(next.comparedAt)
		if m.percent > 0 && m.path.best != nil && isOlder {
			next = m
		}
	}
	if next == nil {
		return nil
	}
	isUrgent := next.comparedAt.IsZero() && !p.isLinkLossy
	if !isUrgent && now.Before(p.nextComparison) {
		return nil
	}
	c := &comparison{meter: next, series: []lossSeries{newLossSeries(next.path)}}
	for _, mayBeLossy := range []bool{false, true} {
		for key, x := range p.paths { // in random order
			hasPeer := slices.ContainsFunc(c.series, func(s lossSeries) bool { return s.path.key.peer == key.peer })
			isWanted := !hasPeer && (mayBeLossy || p.meters[key.peer] == nil)
			if isWanted && x.best != nil && !x.silent && len(c.series) <= maxControls {
				c.series = append(c.series, newLossSeries(x))
			}
		}
	}
	return c
}

// countReply counts the reply to a probe with the sequence number seq, if that belongs to the comparison.
func (c *comparison) countReply(seq uint32) {
	for i := range c.series {
		if s := &c.series[i]; s.model.seq == seq {
			s.unanswered--
		}
	}
}

// assignBlame blames the path of a finished comparison, or this host's link, or leaves all as it is.
func (p *pathTable) assignBlame(c *comparison, log lossLog) {
	m := c.meter
	peer := m.path.key.peer
	if p.meters[peer] != m {
		return // the path has become sound meanwhile, or is gone
	}
	if slices.ContainsFunc(c.series, func(s lossSeries) bool { return s.path.silent }) {
		return // an outage is no loss
	}
	lost, controls := c.series[0].unanswered, c.series[1:]
	// The lower median lets one sound path of two clear the link, as in two racks with a bad trunk between them.
	usual := 0
	if len(controls) > 0 {
		slices.SortFunc(controls, func(a, b lossSeries) int { return a.unanswered - b.unanswered })
		usual = controls[(len(controls)-1)/2].unanswered
	}
	ratio := blameRatio
	if m.isBlamed {
		ratio = blamedRatio
	}
	standsOut := lost > max(ratio*usual, minLost)
	switch {
	case standsOut, len(controls) == 0:
		if !m.isBlamed {
			m.isBlamed = true
			p.outdated = true
			log(peer, m.percent)
		}
	case usual >= minLost:
		m.isBlamed = false
		p.outdated = true
		if !p.isLinkLossy {
			p.isLinkLossy = true
			log(ownLink, 100*usual/comparedProbes)
		}
	}
}

// suspectsLink reports whether some path loses packets without being blamed, so that this host's link may be the cause.
// It does not wait until the path is found lossy, since a link that is far too full breaks paths sooner than that.
func (p *pathTable) suspectsLink() bool {
	for _, m := range p.meters {
		if m.lost >= minLost && m.path.best != nil && !m.path.silent && !m.isBlamed {
			return true
		}
	}
	return false
}
