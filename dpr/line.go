package dpr

import (
	"slices"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/handshake"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A SYN whose host is full waits in a line at its entry host, and new SYNs queue behind it. The client sees only a slow
// handshake. handshake.Line says when it is a SYN's turn, and this file to which host it is then offered. The policy has had
// its one choice by then, and is not asked again.

// lineOf returns the line of a flow that was placed at a host. A persistent client waits for that host alone.
func (o *opener) lineOf(j *job, host PeerID) handshake.Line {
	if o.placer.hashesClients() {
		return handshake.Line{Service: j.key.Service, Host: host, IsBound: true}
	}
	return handshake.Line{Service: j.key.Service}
}

// mustWait reports whether a new flow joins a line. If it does not, and is to stay here, it has a place. A trial need not
// wait, since no SYN of a line goes to an ejected peer.
func (o *opener) mustWait(j *job, place placement) bool {
	if place.outcome != placed || !j.hdr.IsSYN() {
		return false
	}
	if o.handshakes.HasWaiting(o.lineOf(j, place.peer)) {
		return !o.isDirect(j)
	}
	return place.peer == ThisHost && !o.admits(j)
}

// isWaiting reports whether a SYN is the retransmission of one that waits.
func (o *opener) isWaiting(j *job) bool {
	if !o.handshakes.HasLines() {
		return false
	}
	hs := o.handshakes.Find(j.key, *j.hash)
	defer o.handshakes.Release(hs)
	return hs != nil && hs.SeeksPlace(j.hdr.Seq, o.now)
}

// joinLine puts a SYN that no host has into the line for a host, and reports whether there was room.
func (o *opener) joinLine(j *job, hs *handshake.Slot, host PeerID) bool {
	o.noteAttempt(j, hs.ISN(), NoPeer, control.Waiting)
	return o.handshakes.Wait(hs, o.lineOf(j, host), &j.service.count.Queued, o.now)
}

// wait is joinLine for a SYN that needs a verdict.
func (o *opener) wait(p *Packet, j *job, hs *handshake.Slot, host PeerID) {
	p.Verdict = ToEngine
	if !o.joinLine(j, hs, host) {
		o.turnAway(p, j, rejected)
	}
}

// waitForThisHost handles a try that finds this host full. former is as for dispatchSYN.
func (o *opener) waitForThisHost(p *Packet, j *job, hs *handshake.Slot, former *assignment) {
	if former != nil {
		o.assigner.unassignFlow(j, former)
	}
	if isUnjudged := !hs.HasTried() && !hs.HasWaited(); isUnjudged { // From the line it might go past the firewall.
		hs.End(o.now)
		o.turnAway(p, j, delayed)
		return
	}
	o.wait(p, j, hs, ThisHost)
}

// leadsToLine reports whether a refusal sends its SYN into a line. Any refusal does once the SYN has waited for any host,
// since the line goes on to the others.
func leadsToLine(p *Packet, h *header.Packet, hs *handshake.Slot) bool {
	waitsForAny := hs.HasWaited() && !hs.Line().IsBound
	return hs.Stage() != handshake.Leaving && (waitsForAny || saysFull(p, h))
}

// onFull takes a SYN back from a host that has no place for it, and reports whether it waits. If not, the client gets the
// refusal.
func (r *redispatcher) onFull(j *job, entry *flowtable.Entry, hs *handshake.Slot) (isWaiting bool) {
	host := hs.Host()
	r.tallyOf(j, host).Settled.Add(1)
	if a := r.assigner.findAssignment(j, entry); a.Peer == host {
		r.assigner.unassignFlow(j, a)
	}
	if host != ThisHost {
		j.service.count.Returned.Add(1)
	}
	if isWaiting = r.opener.joinLine(j, hs, host); !isWaiting {
		r.countRefusal(j, hs.ISN())
	}
	return isWaiting
}

// onTurn offers a SYN that its line has called to a host, or refuses it if it has waited too long.
func (o *opener) onTurn(p *Packet, j *job, a *assignment, hs *handshake.Slot) {
	if a.State != flowstate.Closed { // another connection has these ports by now
		hs.End(o.now)
		return
	}
	if hs.HasWaitedTooLong(o.now) {
		hs.End(o.now)
		o.refuseAfterWait(p, j)
		return
	}
	hs.OnTurn(o.now)
	j.reason = control.Queued
	if host, found := o.chooseHostToOffer(j, hs.Line()); found {
		o.dispatchSYN(p, j, hs, a, host, false)
	} else {
		o.wait(p, j, hs, host)
	}
}

// refuseAfterWait is not subject to the rate limit of resets. The size of the lines limits it, and a client without its
// reset would wait once more.
func (o *opener) refuseAfterWait(p *Packet, j *job) {
	o.countRefusal(j, j.hdr.Seq)
	if hasOneSender(j.hdr) {
		o.assigner.sender.replyReset(p, j.hdr)
	}
}

// chooseHostToOffer returns the host that is to get a line's next SYN. This host comes first, since it knows whether it has
// a place. Then come the peers that have not refused, the least loaded first.
func (o *opener) chooseHostToOffer(j *job, line handshake.Line) (host PeerID, found bool) {
	o.fullHosts = o.handshakes.AppendFull(append(o.fullHosts[:0], ThisHost), line)
	if line.IsBound && line.Host != ThisHost && !o.isPeerGone(line.Host) {
		return line.Host, !slices.Contains(o.fullHosts, line.Host)
	}
	_, hasPeer := o.placer.chooseBest(j, o.fullHosts[:1])
	mayStay := line.IsBound || o.balancer.localIsEligible() || !hasPeer
	if mayStay && !o.balancer.LocalExcluded && o.takePlace(j) {
		return ThisHost, true
	}
	if line.IsBound {
		return line.Host, false
	}
	return o.placer.chooseBest(j, o.fullHosts)
}
