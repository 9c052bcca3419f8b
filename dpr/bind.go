package dpr

import (
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// A binder records who serves a flow, in the engine's flowStore, and sends the flow's packets there.
type binder struct {
	*callState
	tracker tracker
	sender  sender
}

// bindFlow binds a flow to a host, sends its packet there, and returns who serves it. If there is no room for
// an entry, that is this host. If this host must not serve it, the flow is refused.
//
// former is the binding that the flow leaves, or nil if it has none.
func (bd *binder) bindFlow(p *Packet, j *job, former *binding, peer PeerID, isRelayed bool) PeerID {
	if former != nil && former.entry != nil { // only an Offload replaces a flow in one step
		bd.unbindFlow(j, former)
		former = nil
	}
	peer, isRepeated, isBound := bd.engine.store.bind(bd, p, j, former, peer, isRelayed)
	if !isBound {
		if former != nil {
			bd.unbindFlow(j, former)
		}
		if bd.balancer.LocalExcluded && !bd.isDirect(j) {
			bd.refuseFlow(p, j)
			return ThisHost
		}
		bd.engine.store.serveHere(bd, p, j)
	}

	switch {
	case isRepeated: // the flow was counted at its first packet
	case peer == ThisHost:
		j.service.count.served.Add(1)
		j.service.grantLocalQuota()
	default:
		j.service.count.redirectedOut.Add(1)
	}
	return peer
}

func (bd *binder) refuseFlow(p *Packet, j *job) {
	j.service.count.refused.Add(1)
	bd.sender.refuse(p, j.hdr)
}

// unbindFlow forgets a flow.
func (bd *binder) unbindFlow(j *job, b *binding) {
	if b.entry != nil {
		bd.view.countClosed(b.entry)
		j.shard.Delete(b.entry)
	} else if b.Peer != ThisHost || b.Relayed {
		j.await(func() { bd.engine.store.Delete(&b.FlowRecord) })
	}
}

// rebindOpenFlow binds a flow to another peer, with which its client has completed the handshake, and sends the client's
// packet there.
func (bd *binder) rebindOpenFlow(p *Packet, j *job, b *binding, peer PeerID) {
	bd.bindFlow(p, j, b, peer, false)
	if entry := j.shard.Lookup(j.key, *j.hash); entry != nil {
		j.shard.Move(entry, flowtable.Class(bd.tracker.openState(entry)), bd.millis)
	}
}

// sendByBinding sends a packet where its flow is bound.
func (bd *binder) sendByBinding(p *Packet, j *job, b *binding) {
	if b.entry != nil {
		bd.sender.sendByEntry(p, j, b.entry)
		return
	}
	j.route.relayed = b.Relayed
	bd.sender.sendToHost(p, j, b.Peer)
}

// setRelayed makes a flow's packets take the tunnel, and its replies pass this host.
func (bd *binder) setRelayed(j *job, b *binding) {
	if to := bd.view.peer(b.Peer); b.Relayed || to == nil || to.noRelay {
		return
	}
	bd.count[flowsRelayed]++
	if b.entry != nil {
		b.entry.SetFlags(flagRelayed)
	} else {
		j.await(func() { bd.engine.cfg.Offload.SetRelayed(&b.FlowRecord) })
	}
}

// superviseLocalFlow makes the rest of a handshake with this host's stack pass the engine, as that of a relayed flow does.
// An Offload does so already, since the flow was bound as a relayed one.
func (bd *binder) superviseLocalFlow(j *job) {
	entry := j.shard.Lookup(j.key, *j.hash)
	if entry == nil || !bd.engine.hasInnerTuple(ThisHost) {
		return
	}
	bd.engine.setTwinFlag(entry, flagRelayed, true)
	if !bd.engine.isBypassed(entry) {
		return
	}

	// A Steering shows the engine both directions only of translated flows. So the flow is translated to the tuple that
	// it has.
	bd.engine.setTwinFlag(entry, flagTranslated, true)
	if isClaimed := bd.engine.claim(j.shard, j.key, bd.engine.claimOf(entry)); !isClaimed {
		bd.engine.setTwinFlag(entry, flagTranslated, false)
	}
}

// endSupervision leaves a flow that this host serves to the kernel once its handshake is over, so that it does not depend
// on the router. A flow to a peer stays relayed, since its direct replies may not get through.
func (bd *binder) endSupervision(j *job, b *binding) {
	if b.Peer != ThisHost {
		return
	}
	if b.entry == nil {
		bd.unbindFlow(j, b)
		// A repeated SYN may be behind the ACK in the queue. Without an entry it would open a new flow, and the kernel
		// would send the ACK to that flow's peer. The entry is not counted as load, and a full table does without it.
		j.shard.Insert(j.key, *j.hash, bd.millis, new(localPendingEntry(b.ISN)))
		return
	}
	bd.engine.setTwinFlag(b.entry, flagRelayed, false)
	claim := bd.engine.claimOf(b.entry)
	isClaimedOnlyToSupervise := bd.engine.isClaimed(b.entry) && claim.Inner == claim.FlowKey
	if isClaimedOnlyToSupervise {
		bd.engine.cfg.Steering.Release(claim)
		bd.engine.setTwinFlag(b.entry, flagTranslated, false)
	}
}

// findReply returns the sequence number of the SYN-ACK with which this host's stack has replied to an offloaded flow.
func (bd *binder) findReply(j *job, b *binding) (isn uint32, hasReplied bool) {
	j.await(func() { isn, hasReplied = bd.engine.cfg.Offload.FindReply(&b.FlowRecord) })
	return isn, hasReplied
}
