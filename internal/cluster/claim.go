package cluster

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// A report only proves that somebody once had the cluster's key. It may be a replay, and its host may since
// have left, moved or restarted. So a report of a new host, address or router counts only after the host at
// that address has confirmed it.

// MaxClaims bounds how many reports are verified at once. Others wait for their next report.
const MaxClaims = 1024

// A claim is the part of a report that needs verifying.
type claim struct {
	id   string
	node netip.AddrPort
	boot uint64
}

func claimOf(r *loadinfo.Report) claim { return claim{r.ID, r.Node, r.Incarnation} }

type claims struct {
	open       map[claim]time.Time // when each request was sent
	unanswered map[string]streak   // by host ID
}

// A streak counts the claims in a row about which a host has not responded.
type streak struct {
	claims int
	last   time.Time
	node   netip.AddrPort // of the last
}

func (m *Machine) handleClaim(e *Event) {
	c := &m.claims
	if e.Report == nil || !e.Report.Node.IsValid() || len(c.open) >= MaxClaims {
		return
	}
	key := claimOf(e.Report)
	if _, isOpen := c.open[key]; isOpen || m.mayBeTwin(key) {
		return
	}
	if c.open == nil {
		c.open, c.unanswered = make(map[claim]time.Time), make(map[string]streak)
	}
	c.open[key] = m.now
	m.out.Requests = append(m.out.Requests, Request{Kind: Verify, Peer: key.id, Node: key.node, Report: e.Report, Sent: e.Sent})
}

// twinPeriods is how long an inherited peer has to report, before its ID may be at another address. A board
// waits as long for the hosts that it knows.
const twinPeriods = 10

// mayBeTwin reports whether a claim may be that of a second host with a peer's ID, which a new board cannot tell.
func (m *Machine) mayBeTwin(c claim) bool {
	p := m.findPeer(c.id)
	return p != nil && p.inherited && p.Node != c.node && m.since(m.started) < m.periods(twinPeriods)
}

// handleVerified ends a claim. If it was true, the driver has made its host a member before this step.
func (m *Machine) handleVerified(e *Event) {
	if e.Report == nil {
		return
	}
	c, key := &m.claims, claimOf(e.Report)
	if p := m.findPeer(key.id); e.OK && p != nil && p.Incarnation == key.boot {
		p.pinned, m.out.Save = e.Pinned, true
	}
	if _, isOpen := c.open[key]; !isOpen {
		return
	}
	delete(c.open, key)
	if e.OK || e.Refused {
		delete(c.unanswered, key.id)
	} else if s, known := c.unanswered[key.id]; known || len(c.unanswered) < MaxClaims {
		c.unanswered[key.id] = streak{s.claims + 1, m.now, key.node}
	}
}

func (m *Machine) stepClaims() {
	c := &m.claims
	if len(c.open)+len(c.unanswered) == 0 {
		return
	}
	maps.DeleteFunc(c.open, func(_ claim, sent time.Time) bool { return m.since(sent) > callLimit+m.periods(settlePeriods) })
	maps.DeleteFunc(c.unanswered, func(_ string, s streak) bool { return m.since(s.last) > m.cfg.Patience })
	for key := range c.open {
		m.out.Verifying = append(m.out.Verifying, key.node)
	}
	m.out.Unverified = make(map[string]netip.AddrPort)
	for id, s := range c.unanswered {
		if s.claims >= maxMisses {
			m.out.Unverified[id] = s.node
		}
	}
	slices.SortFunc(m.out.Verifying, netip.AddrPort.Compare)
}
