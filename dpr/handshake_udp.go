package dpr

import (
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// UDP has no handshake, but the choice of a host is provisional all the same until its server has answered. If no
// server listens at a peer, that peer marks its "port unreachable", and sends it to the entry host. If another host can
// serve the flow, the entry host drops the error and forgets the flow. No datagram is saved: the client repeats it, and
// the flow is then placed like a SYN that was refused.

// onPortUnreachable handles a "port unreachable" with which a peer has refused a new UDP flow. If another host can serve
// the flow, it records the refusal, forgets the flow, and returns true: the caller must drop the error, so that the
// client does not see it.
func (r *redispatcher) onPortUnreachable(key *flowtable.Key) (mustDrop bool) {
	j := r.describeRequest(UDP, key)
	if j.service == nil || j.service.index != key.Service { // A peer has marked an error about TCP.
		return false
	}
	entry := r.lockFlow(j, flowtable.NoHint)
	defer j.shard.Unlock()
	a := r.assigner.findAssignment(j, entry)
	if a.Peer == ThisHost {
		return true // An earlier error has made the flow leave the peer.
	}
	r.note(j, NoPeer, control.Refused) // until the client repeats its datagram
	if r.balancer.twin != nil {
		return false // The browser goes back to TCP, and keeps its session.
	}
	hash := r.placer.refusalHash(j)
	refused := r.placer.refusals.Find(hash, r.now).With(a.Peer)
	if _, found := r.placer.placeAgain(j, refused.Peers(), preferThisHost); !found {
		return false
	}
	r.placer.refusals.Store(hash, refused, r.now)
	r.assigner.unassignFlow(j, a)
	return true
}
