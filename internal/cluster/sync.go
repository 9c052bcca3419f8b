package cluster

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// A host does not know all flows at its addresses after it has started, after it was cut off, or when it takes
// over from another. The serving hosts know them, so it syncs with those. There is one rule: a sync counts only
// if it was sent after the last moment at which a flow could begin unnoticed. Until there is such a sync with
// each peer, packets of unknown flows are held, and their senders repeat them.

// settlePeriods is the time after which a peer is synced with again, for the handshakes that were under way.
const settlePeriods = 2

type flowSync struct {
	dirty     time.Time // when a flow could last begin unnoticed, on any peer
	contested bool      // at that time another host claimed addresses of this one
	news      time.Time // when this host last learnt of a death or a retirement
	offline   time.Time // since when it lacks its node address; zero while it has it
}

type peerSync struct {
	done      time.Time // when the last successful sync of flows was sent
	exchanged time.Time // the same for any sync, since each exchanges records
	failing   time.Time // since when requests fail; zero if they do not
	missed    bool      // it is late, and packets wait for it
	failed    bool      // they have failed for so long that no packets wait for them
}

func (m *Machine) stepSync(in *Input) {
	m.noteRivals()
	offline := slices.Contains(in.Lost, m.cfg.Node.Addr())
	if !offline {
		m.sync.offline = time.Time{}
	} else if m.sync.offline.IsZero() {
		m.sync.offline = m.now
	}
	addrs, owed := slices.Clip(in.Own), []netip.Addr(nil) // at owed, flows wait for their owner
	unsure := m.since(m.started) < m.cfg.Patience && (in.Joining || len(m.peers) == 0 || len(m.claims.open) > 0)
	for _, p := range m.peers {
		// A peer that has failed out of sight may have answered for this host until then.
		if p.sync.missed && !m.awaits(p) {
			m.sync.dirty = m.now
		}
		p.sync.missed = p.state != Alive && m.awaits(p)
		addrs = append(addrs, p.takeover.Addrs...)
		if p.takeover.Phase != Final {
			owed = append(owed, p.takeover.Addrs...)
		}
	}
	for _, p := range m.peers {
		synced := false
		if p.state == Alive && !offline { // or all syncs would fail, and the peers get the blame
			synced = m.syncWith(p, addrs)
		} else {
			p.sync.failing, p.sync.failed = time.Time{}, p.sync.failed && p.state < Unreachable
			p.calls[Sync].failures, p.calls[Sync].notBefore = 0, time.Time{}
		}
		unsure = unsure || !synced && m.awaits(p)
	}
	switch {
	case offline && m.since(m.sync.offline) > m.cfg.DeadAfter: // the peers have given up its flows
		m.out.Hold = slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return !slices.Contains(in.Lost, a) })
	case unsure:
		m.out.Hold = addrs
	default:
		m.out.Hold = owed
	}
}

// noteRivals notices if a peer claims this host's addresses, or some that this host has taken over. Flows may
// begin there until it stops.
func (m *Machine) noteRivals() {
	contested := m.anyPeer(func(rival *peer) bool {
		if rival.state != Alive || len(rival.Takeovers) == 0 {
			return false
		}
		return rival.claimsID(m.cfg.ID) || m.anyPeer(func(owner *peer) bool { return owner.takeover.Phase != Idle && rival.claims(owner) })
	})
	if s := &m.sync; contested != s.contested || contested && m.since(s.dirty) >= m.cfg.Period {
		s.dirty, s.contested, m.out.Announce = m.now, contested, true
	}
}

// syncWith requests the sync that is due, and reports whether all flows that a peer serves are known.
func (m *Machine) syncWith(p *peer, addrs []netip.Addr) (synced bool) {
	s := &p.sync
	first := latest(m.steadySince(p), m.sync.dirty)
	second := first.Add(m.periods(settlePeriods))
	synced = !s.done.Before(second)
	if !synced {
		m.wakeAt(second)
	}
	switch {
	case s.done.Before(first), !synced && !m.now.Before(second), s.failed, !s.failing.IsZero():
		m.request(p, Sync, addrs)
	case !s.exchanged.After(m.sync.news), m.since(s.exchanged) >= m.periods(idlePeriods) && m.knowsLess(p):
		m.request(p, Sync, nil)
	}
	return synced
}

// steadySince returns since when a peer's reports have come without a gap. Before that it may have answered at
// this host's addresses.
func (m *Machine) steadySince(p *peer) time.Time { return m.now.Add(-p.Steady) }

// knowsLess reports whether a peer's records may help: it may have seen hosts die that this one still counts,
// or it has taken over a host that is unknown here, or has left.
func (m *Machine) knowsLess(than *peer) bool {
	return !m.quorum.holds() || slices.ContainsFunc(than.Takeovers, func(owner loadinfo.HostID) bool {
		return owner != loadinfo.HashHost(m.cfg.ID) && !m.anyPeer(func(p *peer) bool { return p.state != Left && loadinfo.HashHost(p.ID) == owner })
	})
}

func (m *Machine) handleSync(p *peer, e *Event) {
	s := &p.sync
	m.backOff(&p.calls[Sync], e.OK)
	switch {
	case e.OK:
		if len(e.Addrs) > 0 {
			// A peer that returns may have claimed an address too briefly for its reports to show it.
			isFirstSince := func(t time.Time) bool { return s.done.Before(t) && !e.Sent.Before(t) }
			returned := m.steadySince(p)
			m.out.Reroute = m.out.Reroute || isFirstSince(returned)
			m.out.Announce = m.out.Announce || isFirstSince(returned) || isFirstSince(returned.Add(m.periods(settlePeriods)))
			s.done = e.Sent
		}
		s.exchanged, s.failing, s.failed = e.Sent, time.Time{}, false
		m.mergeRecords(e)
	case s.failing.IsZero():
		s.failing = e.Sent
	case m.since(s.failing) > m.cfg.Patience:
		s.failed = true
	}
}

// awaits reports whether packets of unknown flows wait for a sync with a peer.
func (m *Machine) awaits(p *peer) bool {
	return p.state < Dead && !m.isGivenUp(p) && !p.sync.failed && m.since(p.heard) < absenceLimit
}
