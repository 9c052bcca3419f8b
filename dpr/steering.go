package dpr

import (
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file has what an engine tells and asks its Steering, if it has one. No lock is held during a call that may wait.

// mustClaim reports whether a kernel must be told to bring a flow's packets to the engine.
func mustClaim(peer uint32, flags uint16) bool { return peer != 0 || flags&flagTranslated != 0 }

func (e *Engine) needsClaim(peer uint32, flags uint16) bool {
	return e.cfg.Steering != nil && mustClaim(peer, flags)
}

func (e *Engine) isClaimed(entry *flowtable.Entry) bool {
	return e.needsClaim(entry.Peer(), entry.Flags())
}

// isBypassed reports whether the engine sees only how a TCP flow begins and ends. It then knows no sequence numbers,
// and the host's sockets decide.
func (e *Engine) isBypassed(entry *flowtable.Entry) bool {
	return e.cfg.Steering != nil && !e.isClaimed(entry)
}

// claim claims a flow whose shard is locked.
func (e *Engine) claim(shard *flowtable.Shard, key *flowtable.Key, f FlowRecord) (ok bool) {
	shard.Await(key, func() { ok = e.cfg.Steering.Claim(f) })
	return ok
}

// claimOf converts an entry for the Steering. Its shard is locked.
func (e *Engine) claimOf(entry *flowtable.Entry) FlowRecord {
	return e.view.Load().claimOf(&entry.Key, e.table.Twin(entry), &flowtable.Start{Class: entry.Class(), Flags: entry.Flags(), Peer: entry.Peer()})
}

func (v *view) claimOf(key, inner *flowtable.Key, s *flowtable.Start) FlowRecord {
	outer := v.outerTuple(key)
	f := FlowRecord{Proto: TCP, FlowKey: outer, Peer: PeerID(s.Peer)}
	if isUDP(flowstate.State(s.Class)) {
		f.Proto = UDP
	}
	if s.Flags&flagTranslated != 0 {
		f.Inner, f.Relayed = v.innerTuple(inner), s.Flags&flagRelayed != 0 && v.foreign[key.Addr]
	}
	return f
}

// ClaimAll (not promised) claims all flows again, after the kernel has lost them.
func (e Control) ClaimAll() {
	for seen := range e.table.All() {
		if flowstate.State(seen.Class()) == flowstate.Fragment || !e.isClaimed(&seen) {
			continue
		}
		shard, entry := e.table.Find(&seen.Key)
		if entry != nil && e.isClaimed(entry) {
			e.claim(shard, &seen.Key, e.claimOf(entry)) // if that fails, nothing can save the flow
		}
		shard.Unlock()
	}
}

// watchLocalFlow makes the rest of a handshake with this host's stack pass the engine, as that of a relayed flow does.
// A Steering shows it both directions only of translated flows, so the flow is translated to the tuple that it has.
func (d *decider) watchLocalFlow(j *job, entry *flowtable.Entry) {
	d.setTwinFlag(entry, flagRelayed, true)
	if d.engine.isBypassed(entry) {
		d.setTwinFlag(entry, flagTranslated, true)
		d.setTwinFlag(entry, flagTranslated, d.engine.claim(j.shard, j.key, d.engine.claimOf(entry)))
	}
}

// unwatchLocalFlow leaves a flow to the kernel once its handshake is over, so that it does not depend on the router.
func (d *decider) unwatchLocalFlow(j *job, b *binding) {
	if b.entry == nil {
		d.unbindFlow(j, b)
		return
	}
	d.setTwinFlag(b.entry, flagRelayed, false)
	if claim := d.engine.claimOf(b.entry); d.engine.isClaimed(b.entry) && claim.Inner == claim.FlowKey {
		d.engine.cfg.Steering.Release(claim)
		d.setTwinFlag(b.entry, flagTranslated, false)
	}
}

// hasServedSYN reports whether a packet is a SYN for which this host has a connection already.
func (e *Engine) hasServedSYN(j *job) (has bool) {
	if s := e.cfg.Steering; s != nil && isSYN(j.hdr) {
		j.await(func() { has = s.HasConnection(FlowKey{Client: j.hdr.Source(), Frontend: j.hdr.Destination()}, false) })
	}
	return has
}

// hasUnknownSocket reports whether a connection that the engine does not know has a new flow's inner tuple. It is older
// than the engine, came while that was away, or has just ended.
func (c *callState) hasUnknownSocket(f *newFlow, timeWait bool) (has bool) {
	if s := c.engine.cfg.Steering; s != nil && Proto(f.inner.Service) == TCP {
		f.shard.Await(f.key, func() { has = s.HasConnection(c.view.innerTuple(&f.inner), timeWait) })
	}
	return has
}

// shouldHold reports whether a segment of an unknown flow is to be dropped for now.
func (d *decider) shouldHold(p *Packet, j *job) (holds bool) {
	if s := d.engine.cfg.Steering; s != nil {
		outer := FlowKey{Client: j.hdr.Source(), Frontend: j.hdr.Destination()}
		j.await(func() { holds = s.ShouldHold(outer, d.view.isRedirected(p, j.key.Addr)) })
	}
	return holds
}

// countHeldReset tells the Steering about the reset with which the stack refuses an unknown flow. During a hold the
// kernel shows it to the engine instead of sending it.
func (f *relatedHandler) countHeldReset(h *header.Packet) {
	if s := f.engine.cfg.Steering; s != nil && h.TCPFlags == header.RST && s.ShouldHold(FlowKey{Client: h.Destination(), Frontend: h.Source()}, false) {
		f.count[heldPackets]++
	}
}

// adoptAnsweredFlow records the unknown UDP flow of a server's reply, so that the flow stays here. The kernel has
// served it while it failed open.
func (f *relatedHandler) adoptAnsweredFlow(h *header.Packet) {
	if f.engine.cfg.Steering == nil || h.Proto != header.ProtoUDP {
		return
	}
	tuple := FlowKey{Client: h.Destination(), Frontend: h.Source()}
	if key, s := f.view.keyOf(UDP, tuple); s != nil && !f.view.foreign[key.Addr] {
		never := func(*FlowRecord) bool { return false }
		tableStore{f.engine}.add(f.callState, &FlowRecord{Proto: UDP, FlowKey: tuple, State: flowstate.UDPNew}, &key, never)
		f.trackReply(&key, h)
	}
}

// hasListener reports whether a server on this host would have got a SYN. Then it was a firewall that has refused it.
func (f *relatedHandler) hasListener(inner *flowtable.Key) bool {
	s := f.engine.cfg.Steering
	return s != nil && s.HasListener(f.view.innerTuple(inner))
}
