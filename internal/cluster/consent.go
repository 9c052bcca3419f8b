package cluster

// This file prevents a split brain that a bad link would cause. To a host whose own link is bad, healthy peers seem to
// fail. If it took one over, that peer's clients would get the bad link, too. So a takeover needs consent: another peer
// must confirm that it does not hear the owner either.

const (
	// maxAsked is how many peers are asked for their consent at once. One may be slow.
	maxAsked = 2
	// soundPings is how many pings in a row a peer must answer to show that the link to it works. If its reports are
	// missing all the same, its router is taken to be down, and its consent is not needed.
	soundPings = 6
)

// hasConsent reports whether a takeover has the consent that it needs: either a peer has just said that it does not hear
// the owner, or there is no peer that could be asked.
func (m *Machine) hasConsent(owner *peer) bool {
	isCurrent := m.since(owner.detector.secondedAt) < m.cfg.GracePeriod/2
	// A peer that had taken over the owner before need not be asked. Its claim already shows that it did not hear the
	// owner, and it may have failed, too.
	mustBeAsked := func(p *peer) bool { return p != owner && !p.claims(owner) && m.mayConsent(p) }
	return isCurrent || !m.anyPeer(mustBeAsked)
}

// mayConsent reports whether a peer's router may be running, and so could consent to a takeover. A peer that is not dead is
// ruled out only if its reports have stopped for the GracePeriod, while pings show that the link to it works.
func (m *Machine) mayConsent(p *peer) bool {
	if p.state >= Dead || m.isDeclaredDead(p) {
		return false
	}
	return m.since(p.lastReport) < m.cfg.GracePeriod || p.detector.responses < soundPings
}

// isAboutToTakeOver reports whether this host is the first failover peer, and waits only for its last ping. It asks for
// consent meanwhile, so that asking costs no time.
func (m *Machine) isAboutToTakeOver(owner *peer) bool {
	return owner.detector.lostPings == maxLostPings-1 && m.mayTakeOver(owner) && m.countAhead(&m.self, owner.Member) == 0
}

// askForConsent syncs with a few peers, and with the next ones if these do not help. Each response says whom its sender hears.
func (m *Machine) askForConsent() {
	m.wakeAt(m.now.Add(m.cfg.Period / 2))
	asked := 0
	for _, p := range m.peers {
		wasJustAsked := m.since(p.sync.lastRecords) < m.cfg.Period
		if p.state != Alive || wasJustAsked || m.isStalled(p) { // A stalled peer is being asked anyway.
			continue
		}
		m.request(p, Sync, nil)
		asked++
		if asked == maxAsked {
			return
		}
	}
}

// hearsAllBadly reports whether this host's own link seems to be bad: it was losing the owner's reports before the owner
// fell silent, and it hears no other peer well. A peer that fell silent long before the owner is ignored, since it says
// nothing about this host's link.
func (m *Machine) hearsAllBadly(owner *peer) bool {
	isHeardWell := func(p *peer) bool {
		return !p.heardBadly && owner.lastReceived.Sub(p.lastReceived) < m.cfg.GracePeriod
	}
	return !m.anyPeer(isHeardWell)
}
