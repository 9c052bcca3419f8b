package cluster

import (
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// A host whose reports stop need not be dead. Its router may have stopped or hung, or the network between the
// hosts may be down, while its clients still reach it. So it is pinged, and its silence counts only while
// this host hears most of the others.

const (
	// maxLostPings is how many lost pings in a row make a host unreachable. Random loss rarely hits three.
	maxLostPings = 3
	// pausePeriods is the longest normal gap between two steps, and the longest loss of quorum that one late
	// report explains, in periods.
	pausePeriods = 4
	// idlePeriods is the time between two requests about hosts that are dead, in periods.
	idlePeriods = 8
	// absenceLimit is how long packets are held for a host that sends no reports, and how long a host that shows
	// no sign of life has a vote. Otherwise a cluster that has lost half of its hosts at once would never act
	// again.
	absenceLimit = time.Hour
)

// A detector holds the evidence about a peer since its last timely report.
type detector struct {
	lostPings       int           // pings that were lost in a row
	responses       int           // responses in a row
	lastPing        time.Time     // when the last ping that has ended was sent
	lastResponse    time.Time     // the last response
	respondingSince time.Time     // the first response since it was last unreachable
	routerless      bool          // the last response said that its flows have ended with its router
	silence         time.Duration // how long this host has listened without a sign that the peer's flows go on
	dead            bool
}

// A quorum says whether this host can tell a peer's failure from that of the network.
type quorum struct {
	lostSince    time.Time // since when there is none; zero while there is one
	lastWithout  time.Time // the last step without one
	missingVotes int       // how many more it needs than the reports bring
	gatewayUp    bool      // it responded to the last ping
	gatewayCall  call
}

func (q *quorum) holds() bool { return q.lostSince.IsZero() }

func (m *Machine) handlePing(p *peer, e *Event) {
	d := &p.detector
	d.lastPing = e.Sent
	if e.OK {
		m.recordResponse(p, e.Refused && !p.pinned)
		return
	}
	if d.responses > 0 && !d.routerless { // it may have served its flows throughout the pause between the two pings
		d.silence = min(d.silence, m.since(e.Sent))
	}
	d.responses = 0
	d.lostPings++
	if d.lostPings >= maxLostPings {
		d.respondingSince = time.Time{}
	}
}

// recordResponse records that a peer's kernel is there.
func (m *Machine) recordResponse(p *peer, routerless bool) {
	d := &p.detector
	d.lostPings = 0
	d.responses++
	d.lastResponse = m.earliestArrival(m.now)
	d.routerless = routerless
	if d.respondingSince.IsZero() {
		d.respondingSince = m.now
	}
	if !routerless {
		d.silence, d.dead = 0, false
	}
	if !m.isDeclaredDead(p) {
		p.lastSeen = m.now
	}
}

func (m *Machine) handleGateway(e *Event) {
	q := &m.quorum
	if q.gatewayCall.endCall(e) {
		q.gatewayUp, q.gatewayCall.notBefore = e.OK, e.Sent.Add(m.cfg.Period)
	}
}

// detectFailures sets the state of each peer. listened is the time since the last step.
func (m *Machine) detectFailures(listened time.Duration) {
	for _, p := range m.peers {
		pinged := p.calls[Ping].sent
		if p.timely {
			p.detector = detector{silence: p.Age}
			p.calls[ProbeAddrs] = call{}
		} else if pinged.IsZero() || m.since(pinged) <= m.periods(pausePeriods) { // an overdue result means that this host stalls
			p.detector.silence += listened
		}
		p.state = m.stateOf(p)
	}
	if m.hasQuorum() {
		m.quorum.lostSince = time.Time{}
	} else if m.quorum.holds() {
		m.quorum.lostSince = m.now
	}
	if !m.quorum.holds() {
		m.quorum.lastWithout = m.now
	}
	for _, p := range m.peers {
		if p.state == Alive || p.state == Left {
			continue
		}
		m.checkSilence(p)
		p.state = m.stateOf(p)
	}
}

// checkSilence declares a late peer dead, and later retires it.
func (m *Machine) checkSilence(p *peer) {
	d := &p.detector
	switch {
	case d.dead:
	case !m.quorum.holds():
		d.lostPings = 0
		if m.since(m.quorum.lostSince) >= m.periods(pausePeriods) {
			d.silence = 0
		}
	case d.silence-m.since(d.lastPing) < m.cfg.DeadAfter: // pings from before a suspension do not count
	case d.lostPings >= maxLostPings || d.routerless:
		d.dead = true
		p.diedAt = m.now
		m.spreadDeparture(p, false)                                 // the heirs come to the same verdict
		p.lastStandby = latest(p.lastStandby, m.quorum.lastWithout) // no standby could act until then
	}
	if m.isDeclaredDead(p) && m.since(p.lastSeen) > m.cfg.TakeoverLimit && (d.dead || m.since(p.lastSeen) > absenceLimit) {
		m.retire(p, m.now)
	}
}

// isDeclaredDead reports whether some host has declared a peer dead, and no report contradicts that. Such a peer has no
// vote, and no packets wait for it. Whatever responds at its address may be another machine.
func (m *Machine) isDeclaredDead(p *peer) bool {
	return !p.timely && (p.detector.dead || p.diedAt.After(p.lastReport.Add(m.cfg.DeadAfter/2)))
}

func (m *Machine) stateOf(p *peer) State {
	switch d := &p.detector; {
	case p.timely:
		return Alive
	case !p.retiredAt.IsZero():
		return Left
	case d.dead:
		return Dead
	case d.lostPings >= maxLostPings:
		return Unreachable
	case d.responses > 0:
		return Silent
	}
	return Suspect
}

// hasQuorum reports whether this host hears most of the others. If it does not, the network must be the cause:
// each side carries on, and neither acts for the other. A host that hears nobody may act if at most one voter is
// absent and its gateway responds.
func (m *Machine) hasQuorum() bool {
	var responding, absent, voteless int
	reporting := 1 // this host
	for _, p := range m.peers {
		switch {
		case p.state == Left:
		case p.state == Alive:
			reporting++
		case p.state < Unreachable && m.since(p.detector.lastResponse) < reports.LateAfter(m.cfg.Period):
			responding++
		case p.state == Dead, m.isDeclaredDead(p), m.since(p.lastSeen) > absenceLimit:
			voteless++
		default:
			absent++
		}
	}
	present := reporting + responding
	q := &m.quorum
	q.missingVotes = (present+absent)/2 + 1 - reporting
	if present > 1 || absent > 1 || absent+voteless == 0 {
		q.gatewayUp, q.gatewayCall = false, call{}
		return present > absent
	}
	if m.startCall(&q.gatewayCall) {
		m.out.Requests = append(m.out.Requests, Request{Kind: PingGateway, Sent: m.now})
	}
	return q.gatewayUp
}
