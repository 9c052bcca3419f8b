package dpr

import (
	"slices"

	"github.com/carom-dpr/carom/internal/flow/choice"
)

// Persistence works as in IPVS. A client's first flow is placed by load, and leaves a template that its other flows
// follow. The engine does not see when flows end, so the node renews the templates of open ones, and expires the rest.
//
// Anybody can forge a SYN in a client's name. So a SYN only proposes another host, and the client is moved there when
// it has acknowledged that host's SYN-ACK.
//
// A QUIC service may use the templates of a TCP service, its twin. It moves a client only from a host that cannot serve
// TCP either, and only once the QUIC handshake with the proposed host is over.
//
// Nothing is evicted, since a SYN or a datagram does not tell whether its client is real. While the table is full, new
// clients are placed by a stateless rule, much as SYN cookies stand in for a full queue.

// placePersistent decides about a new flow of a persistent service.
func (pl placer) placePersistent(j *job) placement {
	slot := pl.engine.templates.lock(pl.view.templateKey(j.key)) // until the end, so that flows that begin together agree
	defer slot.Unlock()

	var at placement
	if slot.entry == nil {
		if pl.balancer.TemplatesUnsynced && pl.mayWaitForRouter() {
			return placement{outcome: delayed} // A peer may have the client's template.
		}
		at = pl.placeNewClient(j, &slot)
	} else {
		bound, holds := pl.followTemplate(j, pl.balancer.findHash(slot.host()))
		if !holds && pl.isHeldByTCP(slot.host()) {
			// A browser stays with TCP, and keeps its session. For a client without TCP, the template expires.
			return placement{outcome: delayed}
		}
		slot.renew(pl.millis, pl.balancer)
		if holds {
			return bound
		}
		at = pl.placeMovingClient(j, &slot)
	}
	at.movesClient = true
	return at
}

// placeNewClient places the first flow of a client, and binds the client to that host if there is room.
func (pl placer) placeNewClient(j *job, slot *templateSlot) placement {
	t := &pl.engine.templates
	hasRoom := slot.bind(0, pl.millis, false) // the host follows when it is known
	if !hasRoom {
		t.markFull(pl.now)
	}

	// If the table was full, the client may have had flows already, which were placed by the stateless rule.
	var at placement
	var found bool
	if t.wasFull(pl.balancer.Persistence, pl.now) {
		at.peer, found = pl.placeStateless(j)
	}
	if !found {
		at = pl.placeByLoad(j)
	}
	if !hasRoom {
		return at
	}

	if host := pl.findCandidate(at.peer); host != nil && at.hasHost() {
		slot.bind(host.Hash, pl.millis, pl.balancer.TemplatesUnsynced)
	} else {
		slot.Delete(slot.entry)
	}
	return at
}

// placeMovingClient places a flow of a client whose host cannot serve it. All such flows go to the same other host.
func (pl placer) placeMovingClient(j *job, slot *templateSlot) placement {
	peer, canGo := pl.findUsable(j, pl.balancer.findHash(slot.proposedHost()))
	at := placement{peer: peer}
	if !canGo {
		at = pl.placeByLoad(j)
	}

	host := pl.findCandidate(at.peer)
	switch {
	case host == nil || !at.hasHost():
	case isSYN(j.hdr), pl.balancer.twin != nil:
		slot.propose(host.Hash)
	default: // UDP has no handshake that could confirm the move
		slot.bind(host.Hash, pl.millis, false)
	}
	return at
}

// followTemplate places a flow at the host that its client is bound to, which is nil if it is unknown. It fails if the
// client has to move.
func (pl placer) followTemplate(j *job, host *choice.Candidate) (at placement, holds bool) {
	if host == nil {
		// A new router has not heard of a peer whose router restarts, too.
		return placement{outcome: delayed}, pl.mayWaitForRouter()
	}
	if peer, canGo := pl.findUsable(j, host); canGo {
		// A guess moves no client. It only lets the engine notice sooner that the peer ignores this SYN.
		return placement{peer: peer, isSupervised: pl.ejectionOf(j, peer) == choice.NoHandshake}, true
	}
	return placement{outcome: delayed}, host.Awaited
}

// isHeldByTCP reports whether the service has a twin, whose clients stay with a host.
func (pl placer) isHeldByTCP(hash uint32) bool {
	if pl.balancer.twin == nil {
		return false
	}
	host := pl.balancer.twin.currentBalancer().findHash(hash)
	if host == nil {
		return false
	}
	return host.Usable || host.Awaited
}

// placeStateless chooses the same host for all flows of a client. That is this host, where the kernel also
// leaves what exceeds the rate of SYNs. If it cannot serve, rendezvous hashing decides.
func (pl placer) placeStateless(j *job) (peer PeerID, found bool) {
	var best uint64
	var input [20]byte
	client := bytes16(pl.view.templateKey(j.key).Client)
	copy(input[4:], client[:])
	for i := range pl.balancer.Hosts {
		id, canGo := pl.findUsable(j, &pl.balancer.Hosts[i])
		if !canGo {
			continue
		}
		if id == ThisHost {
			return ThisHost, true
		}
		be.PutUint32(input[:], pl.balancer.Hosts[i].Hash)
		if score := pl.engine.keyedHash(input[:]); score >= best {
			best = score
			peer = id
			found = true
		}
	}
	return peer, found
}

// findClientsHost returns the host that a flow's client is bound to, or else the one that is proposed for it, if the
// flow can go there and has not been there.
func (pl placer) findClientsHost(j *job, tried excludedHosts) (peer PeerID, found bool) {
	if !pl.balancer.isPersistent() {
		return NoPeer, false
	}
	slot := pl.engine.templates.lock(pl.view.templateKey(j.key))
	defer slot.Unlock()
	if slot.entry == nil {
		return NoPeer, false
	}
	for _, hash := range [...]uint32{slot.host(), slot.proposedHost()} {
		if peer, canGo := pl.findUsable(j, pl.balancer.findHash(hash)); canGo && !slices.Contains(tried, peer) {
			return peer, true
		}
	}
	return NoPeer, false
}
