package dpr

import (
	"slices"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/handshake"
)

// When servers are full, the entry host keeps new SYNs in a FIFO queue. The client is not connected yet, and
// retransmits its SYN.
//
// Example: A dials h1, and the policy chooses h2.
//
//	h2 answers "full"        h1 queues A's SYN
//	h1 and h3 are full too   A waits; later clients queue behind A
//	h3 reports a free slot   h1 sends A's saved SYN to h3
//
// After 10 s, h1 would send A a reset. handshake.Queue decides when to dequeue a SYN. This file chooses its server, and
// does not ask the policy again: h1 itself, or else the least loaded peer that is not known to be full.
//
// The queue ends with the router, so the waiting clients lose their order in a restart.

// queueOf returns the queue in which a SYN waits after host was chosen for it. A service has one queue for all hosts.
// But with sticky sessions a client must get the chosen host, so each host has a queue of its own.
func (o *opener) queueOf(j *job, host PeerID) handshake.Queue {
	if o.placer.hashesClients() {
		return handshake.Queue{Service: j.key.Service, Host: host, IsBound: true}
	}
	return handshake.Queue{Service: j.key.Service}
}

// mustWait reports whether a new flow's SYN must join a queue: because earlier clients wait there, or because this host
// was chosen and is full. If this host was chosen and mustWait returns false, it has taken a connection slot for the
// SYN, if the SYN needs one.
//
// A SYN that is sent to a peer which was ejected for its silence, to test whether that peer has recovered, never waits.
// It overtakes nobody, since queued SYNs do not go to ejected peers.
func (o *opener) mustWait(j *job, place placement) bool {
	if place.outcome != placed || !j.hdr.IsSYN() {
		return false
	}
	if o.handshakes.HasWaiting(o.queueOf(j, place.peer), o.now) {
		return !o.isDirect(j)
	}
	return place.peer == ThisHost && !o.admits(j)
}

// isWaiting reports whether a SYN is the retransmission of one that waits, and if so notes that its client is still there.
func (o *opener) isWaiting(j *job) bool {
	if !o.handshakes.HasQueues() {
		return false
	}
	hs := o.handshakes.Find(j.key, *j.hash)
	defer o.handshakes.Release(hs)
	if hs == nil || !hs.SeeksSlot(j.hdr.Seq, o.now) {
		return false
	}
	o.handshakes.NoteWaitingSYN(hs, o.now)
	return true
}

// joinQueue puts a SYN into the queue that queueOf returns for host, and reports whether the queue had room. The SYN
// must not be assigned to any host at this time.
func (o *opener) joinQueue(j *job, hs *handshake.Handshake, host PeerID, why handshake.Cause) bool {
	j.service.count.Returned.Add(uint64(hs.Redirects))
	o.noteAttempt(j, hs.ISN(), NoPeer, control.Waiting)
	hasRoom := o.handshakes.Wait(hs, o.queueOf(j, host), why, &j.service.count.Queued, o.now)
	if !hasRoom {
		j.service.count.RefusedByQueue.Add(1)
	}
	return hasRoom
}

// wait queues the SYN that the engine is processing, and keeps the packet from being forwarded. If the queue is full,
// wait turns the packet into a reset for the client.
func (o *opener) wait(p *Packet, j *job, hs *handshake.Handshake, host PeerID, why handshake.Cause) {
	p.Verdict = ToEngine
	if !o.joinQueue(j, hs, host, why) {
		o.turnAway(p, j, rejected)
	}
}

// waitForThisHost is called when a SYN was to be served here, but this host has no free slot. It normally queues the
// SYN. former is the flow's assignment to the host that was tried before, which is undone, or nil if there was none.
func (o *opener) waitForThisHost(p *Packet, j *job, hs *handshake.Handshake, former *assignment) {
	if former != nil {
		o.assigner.unassignFlow(j, former)
	}
	switch {
	case !hs.HasTried():
		// No host has had this SYN yet. Such a SYN gets here only if the firewall check has failed: no probe could be
		// sent through this host's firewall, so the SYN was kept on this host. From the queue it might go to a peer,
		// although the firewall may ban its client. So it is dropped, and the client retransmits it.
		hs.End(o.now)
		o.turnAway(p, j, delayed)
	case hs.HasAbandonedLastHost():
		// The peer that was tried last has not answered. HostFull makes the queue stop sending SYNs to that peer for now,
		// as if the peer had answered "full".
		o.wait(p, j, hs, ThisHost, handshake.HostFull)
	default:
		o.wait(p, j, hs, ThisHost, handshake.HostRefuses)
	}
}

// leadsToQueue reports whether a SYN that a host has refused goes into a queue. It does if the host was full. A SYN
// that has come from the queue for all hosts also returns there after any other refusal, since that queue will try the
// remaining hosts.
func leadsToQueue(hs *handshake.Handshake, isFull bool) bool {
	if hs.Stage() == handshake.Leaving {
		return false
	}
	waitsForAny := hs.HasWaited() && !hs.Queue().IsBound
	return isFull || waitsForAny
}

// takeBack handles a host's refusal of a SYN by undoing the flow's assignment, and queuing the saved SYN. It reports
// whether the caller must drop the refusal. It returns false if the queue is full, and the client is then refused.
func (r *redispatcher) takeBack(j *job, entry *flowtable.Entry, hs *handshake.Handshake, isFull bool) (mustDrop bool) {
	host := hs.Host()
	a := r.assigner.findAssignment(j, entry)
	if hasAcceptedCopy := hs.Stage() == handshake.Replied; hasAcceptedCopy {
		return true
	}
	r.tallyOf(j, host).Settled.Add(1)
	if a.Peer == host {
		r.assigner.unassignFlow(j, a)
	}
	why := handshake.HostRefuses
	if isFull {
		why = handshake.HostFull
	}
	if mustDrop = r.opener.joinQueue(j, hs, host, why); !mustDrop {
		r.countRefusal(j, hs.ISN())
	}
	return mustDrop
}

// onTurn handles a saved SYN that has reached the head of its queue. It sends the SYN to a host that may have a free
// slot, and queues it again if there is none. A client that has waited for 10 s gets a reset instead.
func (o *opener) onTurn(p *Packet, j *job, a *assignment, hs *handshake.Handshake) {
	queue := hs.Queue()
	switch {
	case a.State != flowstate.Closed: // another connection has these ports by now
		hs.End(o.now)
		return
	case o.isPeerGone(queue.Host): // The client waited for a peer that has gone. Its next SYN gets another host.
		hs.End(o.now)
		return
	case hs.HasWaitedTooLong(o.now):
		hs.End(o.now)
		o.refuseAfterWait(p, j)
		return
	}
	hs.OnTurn(o.now)
	j.reason = control.Queued
	host, why, found := o.chooseHostToOffer(j, hs)
	if found {
		o.dispatchSYN(p, j, hs, a, host, false)
		return
	}
	// All hosts are believed to be full. But a peer's invitation, its message that a slot is free, may have been lost.
	// So from time to time the queue sends one SYN to a full peer anyway, and has the peer's reply pass this engine. If
	// no reply comes, a timer soon puts the SYN back into the queue. A SYN-ACK shows that the peer has room, and wakes
	// the queue. The cost is that all replies of this one connection return through this host.
	if peer, isRetry := o.handshakes.TakeRetry(queue); isRetry && o.mayRetry(j, queue, peer) {
		o.dispatchSYN(p, j, hs, a, peer, true)
		return
	}
	o.wait(p, j, hs, queue.Host, why)
}

func (o *opener) mayRetry(j *job, queue handshake.Queue, peer PeerID) bool {
	if queue.IsBound {
		return peer == queue.Host
	}
	index := o.balancer.indexOf(peer)
	return index >= 0 && o.placer.isCandidate(j, index, nil)
}

// refuseAfterWait turns the SYN of a client that has waited too long into a reset. The rate limit on the engine's other
// resets does not apply. The size of the queues already bounds these resets, and a client that got none would
// retransmit its SYN, and wait all over again.
func (o *opener) refuseAfterWait(p *Packet, j *job) {
	o.countRefusal(j, j.hdr.Seq)
	j.service.count.RefusedByQueue.Add(1)
	if hasOneSender(j.hdr) {
		o.assigner.sender.replyReset(p, j.hdr)
	}
}

// chooseHostToOffer returns the host to which a dequeued SYN is sent next. If it finds none, why gives the reason. This
// host is preferred, since only here the engine knows for sure whether a slot is free. Then come the peers that have
// not answered "full", the least loaded first.
func (o *opener) chooseHostToOffer(j *job, hs *handshake.Handshake) (host PeerID, why handshake.Cause, found bool) {
	bal := o.balancer
	queue := hs.Queue()
	full := o.handshakes.AppendFull(append(o.excluded[:0], ThisHost), queue)
	if queue.IsBound && queue.Host == ThisHost {
		return ThisHost, handshake.AllFull, o.takeSlot(j)
	}
	if queue.IsBound {
		return queue.Host, handshake.AllFull, !slices.Contains(full, queue.Host)
	}

	var mayTry bool
	o.excluded, mayTry = hs.AppendRefusers(full, o.now)
	if !mayTry {
		return NoPeer, handshake.FitsNoHost, false
	}
	_, hasPeer := o.placer.chooseBest(j, full[:1])
	isNeeded := bal.localIsEligible() || !hasPeer
	mayStay := isNeeded && !bal.LocalExcluded
	wasRefusedHere := slices.Contains(o.excluded[len(full):], ThisHost)
	if mayStay && !wasRefusedHere && o.takeSlot(j) {
		return ThisHost, why, true
	}
	if peer, found := o.placer.chooseBest(j, o.excluded); found {
		return peer, why, true
	}
	if wasRefusedHere || bal.hasEligibleHost(full) {
		return NoPeer, handshake.FitsNoHost, false
	}
	return NoPeer, handshake.AllFull, false
}

func (bal *balancer) hasEligibleHost(excluded excludedHosts) bool {
	for i, host := range bal.peers {
		if bal.snap.Hosts[i].Eligible() && !slices.Contains(excluded, host) {
			return true
		}
	}
	return false
}
