package cluster

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// A host does not know all flows at its addresses after it has started, after it was cut off, or when it takes
// over from another. The serving hosts know them, so it syncs with those. There is one rule: a sync counts only
// if it was sent after the last moment at which a flow could begin unnoticed. Until there is such a sync with
// each peer, packets of unknown flows are held, and their senders repeat them.

// settlePeriods is the time after which a peer is synced with again, for the handshakes that were under way.
const settlePeriods = 2

type flowSync struct {
	dirtyAt       time.Time // when a flow could last begin unnoticed, on any peer
	conflict      bool      // at that time another host claimed addresses of this one
	lastDeparture time.Time // when this host last learnt of a death or a retirement
	offlineSince  time.Time // since when it lacks its node address; zero while it has it
}

type peerSync struct {
	lastFlows    time.Time // when the last successful sync of flows was sent
	lastRecords  time.Time // the same for any sync, since each exchanges records
	failingSince time.Time // since when requests fail; zero if they do not
	overdue      bool      // its report is late, and packets wait for it
	failed       bool      // requests have failed for so long that no packets wait for them
}

func (m *Machine) stepSync(in *Input) {
	m.detectConflicts()
	offline := slices.Contains(in.LostAddrs, m.cfg.Node.Addr())
	if !offline {
		m.sync.offlineSince = time.Time{}
	} else if m.sync.offlineSince.IsZero() {
		m.sync.offlineSince = m.now
	}
	addrs := slices.Clip(in.Frontends)
	var owed []netip.Addr // taken over from an owner that may be back for its flows
	unsynced := m.since(m.started) < m.cfg.GracePeriod && (in.Joining || len(m.peers) == 0 || len(m.verifier.inFlight) > 0)
	for _, p := range m.peers {
		// A peer that has failed out of sight may have been this host's standby until then.
		if p.sync.overdue && !m.holdsFor(p) {
			m.sync.dirtyAt = m.now
		}
		p.sync.overdue = p.state != Alive && m.holdsFor(p)
		addrs = append(addrs, p.takeover.Addrs...)
		if p.takeover.Phase != Final {
			owed = append(owed, p.takeover.Addrs...)
		}
	}
	for _, p := range m.peers {
		synced := false
		if p.state == Alive && !offline { // offline, all syncs would fail and count against the peers
			synced = m.syncWith(p, addrs)
		} else {
			p.sync.failingSince, p.sync.failed = time.Time{}, p.sync.failed && p.state < Unreachable
			p.calls[Sync].failures, p.calls[Sync].notBefore = 0, time.Time{}
		}
		unsynced = unsynced || !synced && m.holdsFor(p)
	}
	switch {
	case offline && m.since(m.sync.offlineSince) > m.cfg.DeadAfter: // the peers have reset its flows
		m.out.Hold = slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return !slices.Contains(in.LostAddrs, a) })
	case unsynced:
		m.out.Hold = addrs
	default:
		m.out.Hold = owed
	}
}

// detectConflicts notices if a peer claims this host's addresses, or some that this host has taken over. Flows may
// begin there until it stops.
func (m *Machine) detectConflicts() {
	conflict := m.anyPeer(func(rival *peer) bool {
		if rival.state != Alive || len(rival.Takeovers) == 0 {
			return false
		}
		return rival.claimsID(m.cfg.ID) || m.anyPeer(func(owner *peer) bool { return owner.takeover.Phase != Idle && rival.claims(owner) })
	})
	if s := &m.sync; conflict != s.conflict || conflict && m.since(s.dirtyAt) >= m.cfg.Period {
		s.dirtyAt, s.conflict, m.out.Announce = m.now, conflict, true
	}
}

// syncWith requests the sync that is due, and reports whether all flows that a peer serves are known.
func (m *Machine) syncWith(p *peer, addrs []netip.Addr) (synced bool) {
	s := &p.sync
	first := latest(m.steadySince(p), m.sync.dirtyAt)
	second := first.Add(m.periods(settlePeriods))
	synced = !s.lastFlows.Before(second)
	if !synced {
		m.wakeAt(second)
	}
	switch {
	case s.lastFlows.Before(first), !synced && !m.now.Before(second), s.failed, !s.failingSince.IsZero():
		m.request(p, Sync, addrs)
	case !s.lastRecords.After(m.sync.lastDeparture), m.since(s.lastRecords) >= m.periods(idlePeriods) && m.needsRecordsOf(p):
		m.request(p, Sync, nil)
	}
	return synced
}

// steadySince returns since when a peer's reports have come without a gap. Before that it may have taken over
// this host's addresses.
func (m *Machine) steadySince(p *peer) time.Time { return m.now.Add(-p.OnTimeFor) }

// needsRecordsOf reports whether a peer's records may help: it may have seen hosts die that this one still counts,
// or it has taken over a host that is unknown here, or has left.
func (m *Machine) needsRecordsOf(than *peer) bool {
	return !m.quorum.holds() || slices.ContainsFunc(than.Takeovers, func(owner reports.HostHash) bool {
		return owner != reports.HashHost(m.cfg.ID) && !m.anyPeer(func(p *peer) bool { return p.state != Left && reports.HashHost(p.ID) == owner })
	})
}

func (m *Machine) handleSync(p *peer, e *Event) {
	s := &p.sync
	m.backOff(&p.calls[Sync], e.OK)
	switch {
	case e.OK:
		if len(e.Addrs) > 0 {
			// A peer that returns may have claimed an address too briefly for its reports to show it.
			isFirstSince := func(t time.Time) bool { return s.lastFlows.Before(t) && !e.Sent.Before(t) }
			returned := m.steadySince(p)
			m.out.Reroute = m.out.Reroute || isFirstSince(returned)
			m.out.Announce = m.out.Announce || isFirstSince(returned) || isFirstSince(returned.Add(m.periods(settlePeriods)))
			s.lastFlows = e.Sent
		}
		s.lastRecords, s.failingSince, s.failed = e.Sent, time.Time{}, false
		m.mergeRecords(e)
	case s.failingSince.IsZero():
		s.failingSince = e.Sent
	case m.since(s.failingSince) > m.cfg.GracePeriod:
		s.failed = true
	}
}

// holdsFor reports whether packets of unknown flows wait for a sync with a peer.
func (m *Machine) holdsFor(p *peer) bool {
	return p.state < Dead && !m.isDeclaredDead(p) && !p.sync.failed && m.since(p.lastReport) < absenceLimit
}
