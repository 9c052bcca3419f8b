package cluster

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/load/reports"
)

// When a host is unreachable, one of its heirs takes over its addresses. This standby forwards the flows that the
// owner had redirected, and decides about new ones. Flows that the owner served itself wait until it is back,
// and are reset if it turns out to be dead.
//
// The owner may be out of reach only for this heir. So before the heir announces the addresses, it asks all peers, with
// which it has to sync anyway. One that still hears the owner is a witness, and the takeover waits until it no longer does.

// A Takeover is this host's claim to a peer's addresses. In each phase but Idle, their packets are captured,
// and this host's reports name the peer.
type Takeover struct {
	Phase Phase
	Addrs []netip.Addr
	// Since is when this router began it.
	Since time.Time
}

// A Phase is the state of a Takeover.
type Phase uint8

const (
	// Idle means that there is none.
	Idle Phase = iota
	// Inherited means that the last router had the addresses. Somebody else may have them by now.
	Inherited
	// Syncing means that the peers are asked for their flows at the addresses.
	Syncing
	// Active means that this host proxies the addresses. Packets of unknown flows wait for the owner.
	Active
	// Final means that the owner is dead, so unknown flows are reset.
	Final
)

// IsAnnounced reports whether the neighbours should send the addresses' packets here.
func (t *Takeover) IsAnnounced() bool { return t.Phase >= Active }

type takeover struct {
	Takeover
	electionStart time.Time    // the last time at which no standby had to act
	previous      [2]time.Time // when the last two began that were announced
	witness       *peer        // it heard the owner at the last sync with it; nil if no peer did
}

const (
	// turnPeriods is how long an heir has to act before it is the next one's turn, in periods.
	turnPeriods = 4
	// dampingWindow is the time in which a host whose link flaps is taken over at most twice, since each move
	// stalls its connections for a moment.
	dampingWindow = 3 * time.Minute
	// MaxTakeovers is how many hosts one standby may take over, since no more fit into a report.
	MaxTakeovers = 8
)

func (m *Machine) stepTakeover(p *peer, in *Input) {
	t := &p.takeover
	m.askWitness(p)
	if t.Phase == Idle && (p.state == Alive || p.state == Left) {
		return
	}
	if t.Phase != Idle && !m.mayContinueTakeover(p, in) {
		t.Takeover, t.electionStart, m.sync.dirtyAt = Takeover{}, m.now, m.now
		m.backOff(&p.calls[ProbeAddrs], false)
	}
	switch t.Phase {
	case Idle:
		if !m.quorum.holds() || m.anyPeer(func(o *peer) bool { return m.isStandbyFor(o, p) }) {
			t.electionStart = m.now
		}
		if m.shouldTakeOver(p) {
			m.request(p, ProbeAddrs, m.unclaimedAddrs(p, in.Frontends))
		}
	case Inherited:
		m.request(p, ProbeAddrs, t.Addrs)
	case Syncing: // the responses may also say that the owner has left
		m.wakeAt(t.Since.Add(time.Millisecond))
		captured := m.now.After(t.Since) // or the driver would have yielded the addresses
		if captured && !in.Joining && !m.anyPeer(func(o *peer) bool {
			return o.state == Alive && o.sync.failingSince.IsZero() && o.sync.lastFlows.Before(t.Since)
		}) {
			t.Phase = Active
			t.previous = [2]time.Time{t.previous[1], t.Since}
			m.handovers++
		}
	case Active:
		if p.state == Dead && !m.anyPeer(func(o *peer) bool { return m.holdsFor(o) && o.sync.lastFlows.Before(t.Since) }) {
			t.Phase = Final
		}
	}
	// A standby that is silent may still forward, or else another one takes over from it.
	if t.Phase != Idle || m.anyPeer(func(o *peer) bool { return o.state < Dead && o.claims(p) && !m.isDeclaredDead(o) }) {
		p.lastStandby = m.now
	}
}

// mayTakeOver reports whether this host may take over an owner, other standbys aside.
func (m *Machine) mayTakeOver(owner *peer) bool {
	d := &owner.detector
	backWithoutRouter := !d.respondingSince.IsZero() && d.lastResponse.Sub(d.respondingSince) > m.cfg.GracePeriod
	expired := m.since(owner.lastSeen) > m.cfg.TakeoverLimit
	isGone := owner.state != Alive && owner.state != Left && !backWithoutRouter && owner.takeover.witness == nil
	return isGone && !expired && m.isAbleHeir(&m.self, owner.Member)
}

// noteWitness records which late hosts a peer has heard, according to a sync.
func (m *Machine) noteWitness(p *peer, heard []string) {
	for _, owner := range m.peers {
		t := &owner.takeover
		if slices.Contains(heard, owner.ID) {
			t.witness = p
		} else if t.witness == p {
			t.witness = nil
		}
	}
}

// askWitness repeats the question to an owner's witness, for as long as only that keeps this host from a takeover. The
// witness may be restarting its router, so its word holds for the GracePeriod.
func (m *Machine) askWitness(owner *peer) {
	t := &owner.takeover
	if t.witness == nil {
		return
	}
	lastAsked := t.witness.sync.lastRecords
	isWanted := owner.state != Alive && owner.state != Left && m.isAbleHeir(&m.self, owner.Member)
	isWitnessGone := t.witness.state >= Unreachable || m.since(lastAsked) > m.cfg.GracePeriod
	if !isWanted || isWitnessGone {
		t.witness = nil
		return
	}
	due := lastAsked.Add(m.periods(settlePeriods))
	m.wakeAt(due)
	if t.witness.state == Alive && !m.now.Before(due) {
		m.request(t.witness, Sync, nil)
	}
}

// mayContinueTakeover reports whether a takeover goes on. A standby keeps the addresses while it is an heir; if two
// have them, rank decides.
func (m *Machine) mayContinueTakeover(owner *peer, in *Input) bool {
	unclaimed := m.unclaimedAddrs(owner, in.Frontends)
	lost := func(a netip.Addr) bool { return slices.Contains(in.Yielded, a) || !slices.Contains(unclaimed, a) }
	outranked := m.anyPeer(func(o *peer) bool { return m.isStandbyFor(o, owner) && m.outranks(o, owner) })
	return m.mayTakeOver(owner) && !outranked && !slices.ContainsFunc(owner.takeover.Addrs, lost)
}

// shouldTakeOver reports whether it is this host's turn. Heirs take turns by rank.
func (m *Machine) shouldTakeOver(owner *peer) bool {
	t := &owner.takeover
	flapping := m.since(t.previous[0]) < dampingWindow && m.since(owner.lastReport) < m.cfg.GracePeriod
	if owner.detector.lostPings < maxLostPings || !m.quorum.holds() || flapping || !m.mayTakeOver(owner) {
		return false
	}
	if m.anyPeer(func(o *peer) bool { return m.isStandbyFor(o, owner) }) {
		return false
	}
	missed := latest(owner.lastReport.Add(owner.Delay), owner.detector.lastResponse).Add(reports.LateAfter(m.periodOf(owner)))
	turnLength := turnPeriods*m.periodOf(owner) + owner.Delay // the claim of the heir before must have had time to arrive
	turn := latest(missed, t.electionStart).Add(time.Duration(m.countAhead(&m.self, owner.Member)) * turnLength)
	m.wakeAt(turn)
	return !m.now.Before(turn)
}

func (m *Machine) handleProbe(p *peer, e *Event) {
	t := &p.takeover
	inherited := t.Phase == Inherited
	begins := len(e.FreeAddrs) > 0 && !e.OK && (inherited || t.Phase == Idle && m.shouldTakeOver(p))
	if !begins {
		m.backOff(&p.calls[ProbeAddrs], false)
	}
	switch {
	case begins:
		t.Takeover = Takeover{Syncing, e.FreeAddrs, m.now}
		m.sync.dirtyAt = m.now
		if !inherited { // so that the next takeover of this step knows whether there is room
			m.self.Takeovers = append(m.self.Takeovers, reports.HashHost(p.ID))
		}
	case inherited:
		t.Takeover, t.electionStart, m.sync.dirtyAt = Takeover{}, m.now, m.now
	case e.OK && !p.detector.dead:
		m.recordResponse(p, false)
	}
}

// unclaimedAddrs returns the addresses of an owner that no other host has reported as its own since.
func (m *Machine) unclaimedAddrs(owner *peer, own []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(owner.Frontends), func(a netip.Addr) bool {
		return a == m.cfg.Node.Addr() || slices.Contains(own, a) || m.anyPeer(func(o *peer) bool {
			later := o.state == Alive || o.lastReport.After(owner.lastReport)
			return o != owner && (o.Node.Addr() == a || slices.Contains(o.Frontends, a)) && later
		})
	})
}

// isStandbyFor reports whether a peer is the standby for an owner. Only a running router proxies others' addresses.
func (m *Machine) isStandbyFor(standby, owner *peer) bool {
	return standby.claims(owner) && standby.state < Unreachable && m.since(standby.lastReceived) < turnPeriods*m.periodOf(standby)+standby.Delay
}

// claims reports whether a peer's last report says that it has taken over an owner.
func (p *peer) claims(owner *peer) bool { return p != owner && p.claimsID(owner.ID) }

func (p *peer) claimsID(owner string) bool {
	return len(p.Takeovers) > 0 && slices.Contains(p.Takeovers, reports.HashHost(owner))
}

// outranks reports whether another standby comes before this host.
func (m *Machine) outranks(standby, owner *peer) bool {
	return rank(owner.ID, standby.ID) > rank(owner.ID, m.cfg.ID)
}
