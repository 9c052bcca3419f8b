package probe

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file measures the packet loss to peers. The regular rounds of probes are too rare to tell a bad link from bad
// luck. So a lost probe or report only starts a measurement: a quick series of probes, which ends as soon as the
// decision is certain. A cluster without losses makes no measurements.
//
// If only the packets towards one host get lost, that host notices first, since it misses reports. But its peers must
// know, since they redirect clients to it. So its probes carry an alert (alertBit), which makes each peer start a
// measurement of its own.
//
// A probe that is merely late does not count as lost. It is lost only if a later one has got its reply, as in RFC 8985.

const (
	// measureInterval is the time between two probes of a measurement.
	measureInterval = 50 * time.Millisecond
	// maxMeasurements is how many measurements may run at once. Together they send at most one probe per probeSpacing,
	// which is also the limit for the regular rounds.
	maxMeasurements = int(measureInterval / probeSpacing)
	// reorderWindow is how long a probe's reply may lag behind the reply to a later probe, before the probe counts as
	// lost.
	reorderWindow = 100 * time.Millisecond
	// If a measurement gets no reply for longer than maxReplyGap, its unanswered probes do not count as lost. A router
	// may have stalled, and after 0.75 s the kernel no longer gives it any probes.
	maxReplyGap = 600 * time.Millisecond
	// maxUnsettled is how many probes of a measurement may be neither answered nor known to be lost. When there are that
	// many, the measurement ends without a decision, and is repeated after remeasureAfter.
	maxUnsettled = 40
	// remeasureAfter is the pause after a measurement that has not found the path sound.
	remeasureAfter = 5 * time.Second
	// lossSamples is roughly how many of the latest probes the loss is computed from.
	lossSamples = 200
	// alertBit is set in the sequence number of a probe that carries an alert, and in no other.
	alertBit = 1
)

// A lossMeter measures the loss to a peer and back. It exists from the first sign of loss until the path is found sound.
// The decision holds for all paths to the peer, since they normally share their links.
type lossMeter struct {
	path     *probedPath // the one that is measured
	model    *candidate  // the path's last best candidate; heavy loss often leaves it without one
	detector reports.LossDetector
	alerts   bool // this host has noticed the loss by itself, so its probes carry an alert

	dueAt     time.Time   // when the current or next measurement is due
	isRunning bool        // a measurement is under way
	unsettled []lossProbe // its probes that are not counted yet, oldest first
	lastReply time.Time   // when it last got a reply, or began

	counted int // probes whose fate is known
	lost    int // those of them that were lost
	percent int // the loss as of the last decision; 0 until the path is found lossy

	comparedAt time.Time // when its last comparison with other paths has ended
	isBlamed   bool      // the loss is the path's own, and not that of this host's link
}

// A lossLog is told the loss in percent when the path to a peer, or ownLink, is blamed for it, and 0 when that is sound again.
type lossLog func(peer string, percent int)

// ownLink stands for this host's link in a lossLog.
const ownLink = ""

// A lossProbe is one probe of a measurement.
type lossProbe struct {
	seq       uint32
	repliedAt time.Time // zero without a reply
}

// suspectLoss schedules an immediate measurement of the loss to the path's peer, unless the path does not work or the
// peer is known to be lossy. alerts says whether a new meter's probes carry an alert; an existing meter keeps its
// setting.
func (p *pathTable) suspectLoss(x *probedPath, alerts bool) {
	if x.best == nil || p.lossTo(x.key.peer) > 0 {
		return
	}
	m := p.meters[x.key.peer]
	if m == nil {
		m = &lossMeter{path: x, alerts: alerts}
		m.detector.Add(1)
		p.meters[x.key.peer] = m
	}
	m.dueAt = time.Time{} // a measurement that was put off goes on at once
}

// handleAlert starts to measure the path to a peer that has sent an alert. A measurement that begins this way sends no
// alerts, or the two hosts would alert each other for ever.
func (p *pathTable) handleAlert(peer string) {
	if x := p.findWorkingPath(peer); x != nil {
		p.suspectLoss(x, false)
	}
}

func (p *pathTable) findWorkingPath(peer string) *probedPath {
	for key, x := range p.paths {
		if key.peer == peer && x.best != nil {
			return x
		}
	}
	return nil
}

// lossTo returns the loss on the paths to a peer in percent, or 0 unless they are lossy.
func (p *pathTable) lossTo(peer string) int {
	if m := p.meters[peer]; m != nil {
		return m.percent
	}
	return 0
}

// measureLoss advances the measurements, and returns their next probes. While there are any, call it at each
// measureInterval.
func (p *pathTable) measureLoss(now time.Time, log lossLog) (probes []probe) {
	var due []*lossMeter
	running := 0
	for peer, m := range p.meters {
		if m.isRunning {
			p.evaluateLoss(peer, m, now, log)
		} else if !now.Before(m.dueAt) {
			due = append(due, m)
		}
		if m.isRunning {
			running++
		}
	}

	slices.SortFunc(due, func(a, b *lossMeter) int { return a.dueAt.Compare(b.dueAt) })
	for _, m := range due {
		if running < maxMeasurements && p.startMeasurement(m, now) {
			running++
		}
	}

	for _, m := range p.meters {
		if m.isRunning {
			probes = append(probes, m.nextProbe(now))
		}
	}
	return probes
}

// startMeasurement starts a meter's next measurement, on another path to the same peer if its own no longer works. If no
// path works, it postpones the measurement and returns false.
func (p *pathTable) startMeasurement(m *lossMeter, now time.Time) bool {
	if m.path.best == nil {
		other := p.findWorkingPath(m.path.key.peer)
		if other == nil {
			m.rest(now)
			return false
		}
		m.path = other
	}
	m.isRunning = true
	m.lastReply = now
	return true
}

// evaluateLoss ends a measurement if it has a decision, or cannot get one now.
func (p *pathTable) evaluateLoss(peer string, m *lossMeter, now time.Time, log lossLog) {
	if hasDecision := m.settle(); !hasDecision {
		if len(m.unsettled) >= maxUnsettled {
			m.rest(now)
		}
		return
	}
	m.rest(now)
	if m.detector.IsLossy() {
		m.percent = max(100*m.lost/m.counted, 1)
	} else {
		delete(p.meters, peer)
	}
	if m.percent > 0 { // the path is lossy, or has been
		p.outdated = true
	}
	if m.isBlamed && !m.detector.IsLossy() {
		log(peer, 0)
	}
}

// settle counts the probes whose fate is known by now, and reports whether they have led to a decision.
func (m *lossMeter) settle() (hasDecision bool) {
	for {
		// The probes before the first one with a reply are lost, so its index is their number.
		lost := slices.IndexFunc(m.unsettled, func(q lossProbe) bool { return !q.repliedAt.IsZero() })
		if lost < 0 {
			return false
		}
		// The reordering window is measured up to the last reply, and not up to the present time. This router may have
		// stalled, with the missing reply still in its queue.
		mayBeReordered := lost > 0 && m.lastReply.Sub(m.unsettled[lost].repliedAt) < reorderWindow
		if mayBeReordered {
			return false
		}
		m.unsettled = m.unsettled[lost+1:]
		if m.counted >= lossSamples {
			m.counted /= 2
			m.lost /= 2
		}
		m.counted += lost + 1
		m.lost += lost
		m.detector.Add(uint64(lost))
		if m.detector.IsCertain() {
			return true
		}
	}
}

// rest ends a measurement, forgets its unsettled probes, and schedules the next measurement after remeasureAfter.
func (m *lossMeter) rest(now time.Time) {
	m.isRunning = false
	m.unsettled = nil
	m.dueAt = now.Add(remeasureAfter)
}

// nextProbe returns the measurement's next probe, and adds it to those that await a reply. It has the mode and the length
// of the path's best candidate, since a bad cable hits long packets most.
func (m *lossMeter) nextProbe(now time.Time) probe {
	if m.path.best != nil {
		m.model = m.path.best
	}
	c := candidate{mode: m.model.mode, mtu: m.model.mtu, seq: rand.Uint32() &^ alertBit}
	if m.alerts {
		c.seq |= alertBit
	}
	m.unsettled = append(m.unsettled, lossProbe{seq: c.seq})
	return m.path.newProbe(&c, now)
}

// handleLossReply records a reply if it belongs to a measurement or a comparison.
func (p *pathTable) handleLossReply(h *header.Packet, now time.Time) {
	if p.comparison != nil {
		p.comparison.countReply(h.Ack - 1)
	}
	for _, m := range p.meters {
		i := slices.IndexFunc(m.unsettled, func(q lossProbe) bool { return q.seq == h.Ack-1 })
		if i < 0 {
			continue
		}
		m.unsettled[i].repliedAt = now
		if now.Sub(m.lastReply) > maxReplyGap {
			m.unsettled = slices.DeleteFunc(m.unsettled, func(q lossProbe) bool { return q.repliedAt.IsZero() })
		}
		m.lastReply = now
	}
}

// countReply records a reply to one of the candidate's probes, which port identifies. It reports whether earlier probes
// were lost: the reply is to the latest probe, earlier probes still lack theirs, and the candidate has worked before.
func (c *candidate) countReply(port uint16) (showsLoss bool) {
	c.unanswered = max(c.unanswered-1, 0)
	if port != c.lastPort {
		return false // the reply is late, and the others may be, too
	}
	showsLoss = c.hasWorked && c.unanswered > 0
	c.unanswered = 0
	return showsLoss
}
