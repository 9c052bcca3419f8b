package cluster_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
)

// This file says what must hold in the simulated world, at all times and after the faults have ended.

// resetFlows ends flows at their entry host. None may have a serving host that lives and can be reached.
func (w *world) resetFlows(entry *host, flows set, why string) {
	if flows == 0 {
		return
	}
	w.counts[flowsReset] += flows.size()
	var splitFlows set // nothing tells the entry host that a rival for the address has opened these
	for _, rival := range w.hosts {
		if rival.splitFlows&flows != 0 && rival != entry && w.mayReset(entry, rival) {
			splitFlows |= rival.splitFlows
		}
	}
	for _, server := range w.hosts {
		lost := flows & server.served
		if lost == 0 || !reaches(entry, server) {
			continue
		}
		wereOpenedByRival := lost&^splitFlows == 0
		switch {
		case w.mayReset(entry, server), wereOpenedByRival:
			w.counts[resetsWithinLimits] += lost.size()
		default:
			w.failf("%s resets the flows %#x because %s, but %s serves them", entry.id, uint64(lost), why, server.id)
		}
	}
	w.closeFlows(flows)
}

// mayReset lists the exceptions that "Limits" in docs/FAULTS.md has, and those that the comments of this package accept.
func (w *world) mayReset(entry, server *host) bool {
	r := entry.router
	last := &r.table[server.n]

	// The server could not be reached for DeadAfter, or was retired, and no report has said since that it is back.
	hasReportedSince := last.report != nil && last.received > server.declaredDead+lateAfter
	countsAsDead := server.declaredDead != never && !hasReportedSince

	// A router that starts without pinned state knows only the hosts whose reports get through.
	isUnknown := !entry.kernel.verified.has(server.n) && r.out.Peer(server.id) == nil
	isHiddenByFault := isUnknown && max(entry.lastFault, server.lastFault) >= r.started

	failsToSync := r.failing[server.n] != 0 && w.now-r.failing[server.n] > w.gracePeriod
	isLongSilent := w.duration(w.now-last.received) >= time.Hour
	return countsAsDead || isHiddenByFault || failsToSync || isLongSilent
}

// abortFlows ends the flows that a host serves at the address of an owner that is gone. No host that it has been
// able to hear may be forwarding them.
func (w *world) abortFlows(server, owner *host) {
	flows := server.served & owner.frontendFlows
	if flows == 0 {
		return
	}
	w.counts[flowsAborted] += flows.size()
	entry := w.entryOf(owner)
	areForwarded := entry != nil && entry.repliesFor(owner) && entry.kernel.known&flows != 0
	if areForwarded && owner.retired == never {
		heardFor := w.now - max(entry.lastFault, server.lastFault)
		if entry != owner { // a report must have had the time to name the takeover
			heardFor = min(heardFor, w.now-entry.router.takeoversChanged+period)
		}
		if p := server.router.out.Peer(owner.id); heardFor > 3*period && p.State != cluster.Left {
			w.failf("%s aborts the flows %#x at %s's address, but %s forwards them", server.id, uint64(flows), owner.id, entry.id)
		}
	}
	w.closeFlows(flows)
}

// checkPeerStates requires a reason for each host that a router's last step has declared dead or left.
func (w *world) checkPeerStates(h *host, before *cluster.Output) {
	for i := range h.router.out.Peers {
		p := &h.router.out.Peers[i]
		if p.State < cluster.Dead && p.Takeover.Phase != cluster.Rechecking {
			continue
		}
		peer := w.hosts[numberOf(p.ID)]
		was := before.Peer(p.ID)
		isUnchanged := was != nil && was.State == p.State
		switch {
		case p.Takeover.Phase == cluster.Rechecking && was == nil:
			w.counts[takeoversInherited]++
		case p.State < cluster.Dead, isUnchanged:
			continue
		case p.State == cluster.Left:
			w.checkLeaving(h, peer, was != nil)
		default:
			w.checkDeath(h, peer, was != nil)
		}
		if p.State >= cluster.Dead {
			peer.declaredDead = w.now
		}
	}
}

// checkLeaving requires that a peer which has left in the eyes of a host was retired, or has been dead for the
// TakeoverLimit. A host that did not know the peer before has only adopted the verdict of another.
func (w *world) checkLeaving(h, peer *host, wasKnown bool) {
	wasAlwaysInReach := wasKnown && peer.declaredDead == never && peer.lastLongGap == never
	isTooEarly := w.now < w.takeoverLimit
	switch {
	case peer.retired != never:
		w.counts[retirements]++
	case wasAlwaysInReach, isTooEarly:
		w.failf("%s says that %s has left", h.id, peer.id)
	default:
		w.counts[expiries]++
	}
}

// checkDeath requires that a peer which is dead in the eyes of a host was out of reach for long. If the host knew the
// peer before, it also needs a quorum.
func (w *world) checkDeath(h, peer *host, wasKnown bool) {
	lately := w.now - 3*period
	isGapOutdated := peer.lastLongGap < lately && peer.declaredDead == never
	wasOutOfReach := peer.lastLongGap != never && !isGapOutdated

	// A router without pinned state may have come and gone while the judge was frozen. Its flows are gone, too.
	hasLeftNothing := peer.router == nil && !peer.pinned
	mayHaveMissedRun := hasLeftNothing && peer.lastRan <= h.lastFault && h.lastFault >= lately
	switch {
	case !wasOutOfReach && !mayHaveMissedRun:
		w.failf("%s says that %s is dead, but that was not out of reach for long", h.id, peer.id)
	case wasKnown && !w.mayDeclareDead(h, peer):
		w.failf("%s says that %s is dead, but has no quorum", h.id, peer.id)
	default:
		w.counts[deaths]++
		if wasKnown && w.now-peer.lastRan > w.deadAfter*3/4 {
			h.kernel.confirmedDead |= only(peer.n)
		}
	}
}

// checkAgreement requires that a standby announces an owner's address only if no peer that it has just synced with has
// heard the owner ever since the takeover began.
func (w *world) checkAgreement(standby, owner *host) {
	out := standby.router.out
	began := int(out.Peer(owner.id).Takeover.Since.Sub(epoch) / w.tick)
	for _, h := range w.hosts {
		p := out.Peer(h.id)
		if h == owner || !h.runs() || p == nil || p.State != cluster.Alive {
			continue
		}
		report := &h.router.table[owner.n]
		hears := report.report != nil && report.steady < began-joinTime && w.now-report.received <= lateAfter
		hasResponded := standby.router.failing[h.n] == 0 && h.lastLag < began-period && w.lastMangled < began-period
		if hears && hasResponded {
			w.failf("%s announces the address of %s, but %s hears that", standby.id, owner.id, h.id)
		}
	}
}

// checkLossyStandby requires that a lossy host takes over no healthy one, if it knows a third host and all of these are healthy.
func (w *world) checkLossyStandby(standby, owner *host) {
	peers := standby.router.out.Peers
	hasHadFault := func(p cluster.Peer) bool {
		h := w.hosts[numberOf(p.ID)]
		return w.now-h.lastFault < w.gracePeriod || h.retired != never
	}
	if standby.isLossy() && len(peers) > 1 && !slices.ContainsFunc(peers, hasHadFault) {
		w.failf("%s loses packets, and takes over %s, which is healthy", standby.id, owner.id)
	}
}

// mayDeclareDead reports whether a host has lately reached most of the hosts that have a vote.
func (w *world) mayDeclareDead(h, judged *host) bool {
	present, absent := 1, 0
	for _, p := range h.router.out.Peers {
		switch o := w.hosts[numberOf(p.ID)]; {
		case o.stranger, w.now-o.reached[h.n] <= 4*period, w.mangled > 0:
			present++
		case o.declaredDead == never && w.duration(w.now) < time.Hour:
			absent++
		}
	}
	adoptsVerdict := judged.declaredDead != never
	gatewayBreaksTie := absent == 1 && w.now-h.lastPlugged <= 10*period
	return present > absent || adoptsVerdict || gatewayBreaksTie
}

// A finalState is what has become of a host when the faults have ended.
type finalState int

const (
	running finalState = iota
	dead
	retired   // or dead for more than the TakeoverLimit, or forgotten by all
	displaced // dead, and a stranger has its address
)

func (w *world) finalStateOf(h *host) finalState {
	known := func(is func(*cluster.Peer) bool) bool {
		return slices.ContainsFunc(w.hosts, func(o *host) bool {
			return o.runs() && o.router.out.Peer(h.id) != nil && is(o.router.out.Peer(h.id))
		})
	}
	met := slices.ContainsFunc(w.hosts, func(o *host) bool { return o.runs() && o.kernel.verified.has(h.n) })
	isForgotten := !met && !known(func(*cluster.Peer) bool { return true })
	switch {
	case h.runs():
		return running
	case h.retired >= h.lastRan, isForgotten:
		return retired
	case h.stranger:
		return displaced
	case w.now-h.lastOn > w.takeoverLimit:
		return retired
	case h.retired != never && known(func(p *cluster.Peer) bool { return p.State == cluster.Left }):
		return retired // it came back, perhaps too briefly for anybody to notice
	}
	return dead
}

// hasQuorum reports whether the hosts that live outnumber those whose absence none of them can explain.
func (w *world) hasQuorum() bool {
	var present, absent, explained set
	for _, h := range w.hosts {
		if !h.runs() {
			continue
		}
		present |= only(h.n)
		for i := range h.router.out.Peers {
			p := &h.router.out.Peers[i]
			if o := w.hosts[numberOf(p.ID)]; p.State >= cluster.Dead || o.runs() || o.retired >= o.lastRan {
				explained |= only(o.n)
			} else if !o.stranger || o.firewalled {
				absent |= only(o.n)
			}
		}
	}
	absent &^= explained
	return w.waited || present.size() > absent.size() || absent.size() == 1
}

// A violation says why the cluster is not as good as new. Most are never read, so they are formatted late.
type violation struct {
	format   string
	who, how set
}

func (f violation) String() string { return fmt.Sprintf(f.format, f.who, f.how) }

// findViolation returns the zero violation if the cluster is as it must be after the faults. Without a quorum,
// hosts may wait for those that are gone, and need not take them over.
func (w *world) findViolation(quorum bool) violation {
	willing := slices.ContainsFunc(w.hosts, func(h *host) bool { return h.runs() && !h.noTakeover })
	for _, owner := range w.hosts {
		fate := w.finalStateOf(owner)
		var standbys, proxying, dissenting set
		for _, h := range w.hosts {
			if h == owner || !h.runs() {
				continue
			}
			if h.kernel.captured.has(owner.n) {
				standbys |= only(h.n)
			}
			if h.repliesFor(owner) {
				proxying |= only(h.n)
			}
			if !agrees(h.router.out.Peer(owner.id), fate, willing) {
				dissenting |= only(h.n)
			}
		}
		who := only(owner.n)
		taken := fate == dead && willing
		lacksStandby := taken && standbys == 0
		hasNeedlessStandby := !taken && standbys != 0
		hasToldItsFate := fate == running || owner.retired >= owner.lastRan
		mustAllAgree := quorum || hasToldItsFate
		if lacksStandby && w.suspectsOwnLink(owner) {
			continue
		}
		switch {
		case standbys.size() > 1, hasNeedlessStandby, lacksStandby && quorum:
			return violation{"the address of %v is taken over by %v", who, standbys}
		case dissenting != 0 && mustAllAgree:
			return violation{"what has become of %v is not known to %v", who, dissenting}
		case !quorum: // The hosts may still wait, so the rest need not hold.
		case standbys != proxying:
			return violation{"the address of %v is not proxied by %v", who, standbys}
		case fate == running && owner.router.held != 0:
			return violation{"%v holds packets for %v", who, owner.router.held}
		case fate == running || taken:
			if entry := w.entryOf(owner); entry == nil || !entry.repliesFor(owner) {
				return violation{"packets for %v do not get to it, or to %v", who, standbys}
			} else if owner.frontendFlows&^w.handshaking&^entry.kernel.known&^entry.served != 0 {
				return violation{"flows at %v are unknown to %v", who, only(entry.n)}
			}
		}
	}
	return violation{}
}

// suspectsOwnLink reports whether the only running host had heard an owner badly. Then it need not take the owner over.
func (w *world) suspectsOwnLink(owner *host) bool {
	running := slices.DeleteFunc(slices.Clone(w.hosts), func(h *host) bool { return !h.runs() })
	return len(running) == 1 && running[0].router.table[owner.n].reception.IsLossy()
}

// agrees reports whether a router's view of a host, which may be nil, matches that host's fate.
func agrees(p *cluster.Peer, f finalState, hasStandby bool) bool {
	switch f {
	case running:
		return p != nil && p.State == cluster.Alive && !p.SyncFailed
	case dead:
		return p != nil && p.State == cluster.Dead && p.HasStandby == hasStandby
	case retired:
		return p == nil || p.State == cluster.Left
	}
	return p == nil || p.State != cluster.Alive // the stranger may respond to pings
}
