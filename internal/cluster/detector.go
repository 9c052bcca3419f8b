package cluster

import (
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// A host whose reports stop need not be dead. Its router may have stopped or hung, or the network between the
// hosts may be down, while its clients still reach it. So it is pinged, and its silence counts only while
// this host hears most of the others.

const (
	// maxMisses is how many lost pings in a row make a host unreachable. Random loss rarely hits three.
	maxMisses = 3
	// pausePeriods is the longest normal gap between two steps, and the longest loss of quorum that one late
	// report explains, in periods.
	pausePeriods = 4
	// idlePeriods is the time between two requests about hosts that are dead, in periods.
	idlePeriods = 8
	// absenceLimit is how long a host counts without reports, as one whose flows may be unknown here, and
	// without any sign of life, as one that has a vote. Otherwise a cluster that has lost half of its hosts at
	// once would never act again.
	absenceLimit = time.Hour
)

// A detector holds the evidence about a peer since its last timely report.
type detector struct {
	misses     int           // pings that were lost in a row
	pinged     time.Time     // when the last ping that has ended was sent
	responded  time.Time     // the last response
	responding time.Time     // the first response since it was last unreachable
	routerless bool          // the last response said that its flows have ended with its router
	silence    time.Duration // how long this host has listened without a sign that the peer's flows go on
	dead       bool
}

// A quorum says whether this host can tell a peer's failure from that of the network.
type quorum struct {
	lost        time.Time // since when there is none; zero while there is one
	lastLacked  time.Time // the last step without one
	gateway     bool      // it responded to the last ping
	gatewayCall call
}

func (q *quorum) holds() bool { return q.lost.IsZero() }

func (m *Machine) handlePing(p *peer, e *Event) {
	d := &p.detector
	d.pinged = e.Sent
	if e.OK {
		m.noteResponse(p, e.Refused && !p.pinned)
	} else {
		d.misses++
	}
	if d.misses >= maxMisses {
		d.responding = time.Time{}
	}
	p.calls[Ping].notBefore = e.Sent.Add(m.cfg.Period / 2)
	if d.dead {
		p.calls[Ping].notBefore = e.Sent.Add(m.periods(idlePeriods))
	}
}

// noteResponse records that a peer's kernel is there.
func (m *Machine) noteResponse(p *peer, routerless bool) {
	d := &p.detector
	d.misses, d.responded, d.routerless = 0, m.earliestArrival(m.now), routerless
	if d.responding.IsZero() {
		d.responding = m.now
	}
	if !routerless {
		d.silence, d.dead = 0, false
	}
	if !m.isGivenUp(p) {
		p.seen = m.now
	}
}

func (m *Machine) handleGateway(e *Event) {
	q := &m.quorum
	if q.gatewayCall.endCall(e) {
		q.gateway, q.gatewayCall.notBefore = e.OK, e.Sent.Add(m.cfg.Period)
	}
}

// detectFailures sets the state of each peer, and pings those that are late. listened is the time since the
// last step.
func (m *Machine) detectFailures(listened time.Duration) {
	for _, p := range m.peers {
		pinged := p.calls[Ping].sent
		if p.timely {
			p.detector = detector{silence: p.Age}
			p.calls[Ping].notBefore, p.calls[ProbeAddrs] = time.Time{}, call{}
		} else if pinged.IsZero() || m.since(pinged) <= m.periods(pausePeriods) { // while a result is overdue, nobody listens
			p.detector.silence += listened
		}
		p.state = m.judge(p)
	}
	if m.hasQuorum() {
		m.quorum.lost = time.Time{}
	} else if m.quorum.holds() {
		m.quorum.lost = m.now
	}
	if !m.quorum.holds() {
		m.quorum.lastLacked = m.now
	}
	for _, p := range m.peers {
		if p.state == Alive || p.state == Left {
			continue
		}
		m.weighSilence(p)
		if p.state = m.judge(p); p.state != Left {
			m.request(p, Ping, nil)
		}
	}
}

// weighSilence declares a late peer dead, and later retires it.
func (m *Machine) weighSilence(p *peer) {
	d := &p.detector
	switch {
	case d.dead:
	case !m.quorum.holds():
		d.misses = 0
		if m.since(m.quorum.lost) >= m.periods(pausePeriods) {
			d.silence = 0
		}
	case d.silence-m.since(d.pinged) < m.cfg.DeadAfter: // pings from before a suspension prove nothing
	case d.misses >= maxMisses || d.routerless:
		d.dead, p.died, m.sync.news = true, m.now, m.now
		p.covered = latest(p.covered, m.quorum.lastLacked) // no standby could act until then
	}
	if m.isGivenUp(p) && m.since(p.seen) > m.cfg.TakeoverLimit && (d.dead || m.since(p.seen) > absenceLimit) {
		m.retire(p, m.now)
	}
}

// isGivenUp reports whether some host has declared a peer dead, and no report contradicts that. Such a peer has no
// vote, and no packets wait for it. Whatever responds at its address may be another machine.
func (m *Machine) isGivenUp(p *peer) bool {
	return !p.timely && (p.detector.dead || p.died.After(p.heard.Add(m.cfg.DeadAfter/2)))
}

func (m *Machine) judge(p *peer) State {
	switch d := &p.detector; {
	case p.timely:
		return Alive
	case !p.retired.IsZero():
		return Left
	case d.dead:
		return Dead
	case d.misses >= maxMisses:
		return Unreachable
	case m.since(d.responded) < cadence.LateAfter(m.cfg.Period):
		return Silent
	}
	return Suspect
}

// hasQuorum reports whether this host hears most of the others. If it does not, the network must be the
// cause: each side carries on, and neither acts for the other. A host that hears nobody and misses at most
// one may act if its gateway responds.
func (m *Machine) hasQuorum() bool {
	present, absent, voteless := 1, 0, 0
	for _, p := range m.peers {
		switch {
		case p.state == Left:
		case p.state <= Silent:
			present++
		case p.state == Dead, m.isGivenUp(p), m.since(p.seen) > absenceLimit:
			voteless++
		default:
			absent++
		}
	}
	q := &m.quorum
	if present > 1 || absent > 1 || absent+voteless == 0 {
		q.gateway, q.gatewayCall = false, call{}
		return present > absent
	}
	if m.startCall(&q.gatewayCall) {
		m.out.Requests = append(m.out.Requests, Request{Kind: PingGateway, Sent: m.now})
	}
	return q.gateway
}
