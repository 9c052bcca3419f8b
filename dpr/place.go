package dpr

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/tracking"
)

// A placement says what becomes of a new flow.
type placement struct {
	peer    PeerID // 0 is this host
	outcome outcome
	// movesClient says that a persistent client is to be bound to the host with which it completes this handshake.
	movesClient bool
	// divertedFrom is the policy's choice, if this host serves the flow only because that path is in doubt.
	divertedFrom PeerID
}

type outcome uint8

const (
	placed   outcome = iota
	onTrial          // at an ejected peer
	rejected         // the client is refused
	delayed          // the packet is dropped, since a host will soon be there when the client repeats it
)

// constraints add lookups to a service's tracking.Constraints.
type constraints struct{ *tracking.Constraints }

// activeConstraints returns the constraints of an endpoint. A removed one has none.
func (s *service) activeConstraints() constraints {
	if s.Removed {
		return constraints{&noConstraints}
	}
	return constraints{s.loadConstraints()}
}

func (r constraints) isPersistent() bool { return r.Persistence > 0 }

func (r constraints) listsAsDirect(client netip.Addr) bool {
	return slices.ContainsFunc(r.Direct, func(p netip.Prefix) bool { return p.Contains(client) })
}

// find returns the first host of which something is true, or nil.
func (r constraints) find(is func(tracking.Candidate) bool) *tracking.Candidate {
	if i := slices.IndexFunc(r.Hosts, is); i >= 0 {
		return &r.Hosts[i]
	}
	return nil
}

func (r constraints) findHash(hash uint32) *tracking.Candidate {
	return r.find(func(h tracking.Candidate) bool { return h.Hash == hash })
}

func (r constraints) findID(id string) *tracking.Candidate {
	return r.find(func(h tracking.Candidate) bool { return h.ID == id })
}

// placeFlow decides about a new flow.
func (d *decider) placeFlow(p *Packet, j *job) placement {
	r := j.service.activeConstraints()
	switch {
	case d.isDirect(j):
		return placement{}
	case r.listsAsDirect(j.hdr.Source().Addr()): // a standby must not pass the tests of a host that has failed
		return placement{outcome: rejected}
	case r.QUIC:
		if host, found := d.followQUIC(p, j, r); found {
			return placement{peer: host}
		}
	}
	if r.isPersistent() {
		return d.placePersistent(j, r)
	}
	return d.placeByLoad(j, r)
}

// isDirect reports whether a flow's client means this host, so that no other host may serve the flow.
func (d *decider) isDirect(j *job) bool {
	r := j.service.activeConstraints()
	meansOwner := r.PeersAreDirect && d.view.isPeerAddr(&j.hdr.Src) || r.listsAsDirect(j.hdr.Source().Addr())
	return meansOwner && !slices.Contains(r.TakenOver, d.view.addrs[j.key.Addr])
}

// ListsAsDirect reports whether a service lists a client as direct.
func (e Control) ListsAsDirect(name string, client netip.Addr) bool {
	return slices.ContainsFunc(e.view.Load().services, func(s *service) bool {
		return s != nil && s.Name == name && constraints{s.loadConstraints()}.listsAsDirect(client)
	})
}

// placeByLoad decides about a flow whatever became of its client's others.
func (d *decider) placeByLoad(j *job, r constraints) placement {
	if peer := d.chooseTrial(j); peer != 0 {
		return placement{peer: peer, outcome: onTrial}
	}
	if peer := d.chooseStalled(j, r); peer != 0 && !d.mayBeGuest(j, peer) {
		return placement{peer: peer} // by the usual way, since the relay may work where that does not
	}
	peer, isRefused := d.chooseHost(j)
	switch {
	case isRefused:
		return placement{outcome: rejected}
	case d.shouldDivert(j, peer):
		return placement{divertedFrom: peer}
	case peer != 0 || !r.LocalExcluded:
		return placement{peer: peer}
	}
	if c := j.service.balancer.Load(); c != nil {
		if peer, found := d.chooseAlternative(j, c, excludedHosts{0}); found {
			return placement{peer: peer}
		}
	}
	if r.find(func(h tracking.Candidate) bool { return h.Awaited }) != nil {
		return placement{outcome: delayed}
	}
	return placement{outcome: rejected}
}

// rejectOrDelay gives a packet its verdict if its flow has no host, and reports whether it has.
func (d *decider) rejectOrDelay(p *Packet, j *job, at placement) bool {
	switch at.outcome {
	case rejected:
		d.refuseFlow(p, j)
	case delayed:
		d.count[heldPackets]++
		p.Verdict = Drop
	}
	return at.outcome >= rejected
}
