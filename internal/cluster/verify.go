package cluster

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// A report only shows that somebody once had the cluster's key. It may be a replay, and its host may since
// have left, moved or restarted. So a report of a new host, address or router counts only after the host at
// that address has confirmed it.

// MaxVerifications bounds how many reports are verified at once. Others wait for their next report.
const MaxVerifications = 1024

// A routerID names one run of a router. It is the part of a report that needs verifying.
type routerID struct {
	id          string
	node        netip.AddrPort
	incarnation uint64
}

func routerOf(r *reports.Report) routerID { return routerID{r.ID, r.Node, r.Incarnation} }

type verifier struct {
	inFlight map[routerID]time.Time    // when each request was sent
	failures map[string]verifyFailures // by host ID
}

// verifyFailures counts the verifications in a row to which a host has not responded.
type verifyFailures struct {
	count int
	due   time.Time      // by when the host should have reported again
	node  netip.AddrPort // of the last verification
}

func (m *Machine) startVerification(e *Event) {
	c := &m.verifier
	if e.Report == nil || !e.Report.Node.IsValid() || len(c.inFlight) >= MaxVerifications {
		return
	}
	key := routerOf(e.Report)
	if _, isOpen := c.inFlight[key]; isOpen || m.mayBeDuplicateID(key) {
		return
	}
	if c.inFlight == nil {
		c.inFlight = make(map[routerID]time.Time)
		c.failures = make(map[string]verifyFailures)
	}
	c.inFlight[key] = m.now
	m.out.Requests = append(m.out.Requests, Request{Kind: Verify, Peer: key.id, Node: key.node, Report: e.Report, Sent: e.Sent})
}

// duplicateIDPeriods is how long an inherited peer has to report, before its ID may be at another address. A load
// table waits as long for the hosts that it knows.
const duplicateIDPeriods = 10

// mayBeDuplicateID reports whether a report may be from a second host with a peer's ID, which a new load table
// cannot tell.
func (m *Machine) mayBeDuplicateID(c routerID) bool {
	p := m.findPeer(c.id)
	if p == nil || !p.inherited {
		return false
	}
	return p.Node != c.node && m.since(m.started) < m.periods(duplicateIDPeriods)
}

// finishVerification handles the result of a Verify request. If the report was confirmed, the driver has made its
// host a member before this step.
func (m *Machine) finishVerification(e *Event) {
	if e.Report == nil {
		return
	}
	c := &m.verifier
	key := routerOf(e.Report)
	p := m.findPeer(key.id)
	isCurrentRouter := p != nil && p.Incarnation == key.incarnation
	if e.OK && isCurrentRouter {
		p.pinned = e.Pinned
		m.out.Save = true
	}
	if _, isOpen := c.inFlight[key]; !isOpen {
		return
	}
	delete(c.inFlight, key)

	hasResponded := e.OK || e.Refused
	if hasResponded {
		delete(c.failures, key.id)
		return
	}
	earlier, isKnown := c.failures[key.id]
	if isKnown || len(c.failures) < MaxVerifications {
		c.failures[key.id] = verifyFailures{count: earlier.count + 1, due: m.now.Add(e.Report.Period), node: key.node}
	}
}

// stepVerifier forgets the verifications that are too old, and fills in the output's Verifying and Unverified.
func (m *Machine) stepVerifier() {
	c := &m.verifier
	if len(c.inFlight)+len(c.failures) == 0 {
		return
	}
	maps.DeleteFunc(c.inFlight, func(_ routerID, sent time.Time) bool { return m.since(sent) > callTimeout+m.periods(settlePeriods) })
	maps.DeleteFunc(c.failures, func(_ string, s verifyFailures) bool { return m.since(s.due) > m.cfg.GracePeriod })
	for key := range c.inFlight {
		m.out.Verifying = append(m.out.Verifying, key.node)
	}
	m.out.Unverified = make(map[string]netip.AddrPort)
	for id, s := range c.failures {
		if s.count >= maxLostPings {
			m.out.Unverified[id] = s.node
		}
	}
	slices.SortFunc(m.out.Verifying, netip.AddrPort.Compare)
}
