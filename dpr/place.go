package dpr

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/flow/choice"
)

// A placement says what becomes of a new flow.
type placement struct {
	peer    PeerID // 0 is this host
	outcome outcome
	// isWatched says that the engine is to follow the handshake from its first SYN on, to rescue it or to count it.
	isWatched bool
	// movesClient says that a persistent client is to be bound to the host with which it completes this handshake.
	movesClient bool
	// divertedFrom is the policy's choice, if this host serves the flow only because that path is in doubt.
	divertedFrom PeerID
}

type outcome uint8

const (
	placed   outcome = iota
	onTrial          // at a peer that has not replied to SYNs, so only if the handshake can be rescued
	rejected         // the client is refused
	delayed          // the packet is dropped, since a host will soon be there when the client repeats it
)

func (c *balancer) isPersistent() bool { return c.Persistence > 0 }

func (c *balancer) listsAsDirect(client netip.Addr) bool {
	return slices.ContainsFunc(c.Direct, func(p netip.Prefix) bool { return p.Contains(client) })
}

// find returns the first host of which something is true, or nil.
func (c *balancer) find(is func(choice.Candidate) bool) *choice.Candidate {
	if i := slices.IndexFunc(c.Hosts, is); i >= 0 {
		return &c.Hosts[i]
	}
	return nil
}

func (c *balancer) findHash(hash uint32) *choice.Candidate {
	return c.find(func(h choice.Candidate) bool { return h.Hash == hash })
}

func (c *balancer) findID(id string) *choice.Candidate {
	return c.find(func(h choice.Candidate) bool { return h.ID == id })
}

// placeFlow decides about a new flow.
func (d *decider) placeFlow(p *Packet, j *job) placement {
	switch {
	case d.isDirect(j):
		return placement{}
	case d.balancer.listsAsDirect(j.hdr.Source().Addr()): // a standby must not pass the tests of a host that has failed
		return placement{outcome: rejected}
	case d.balancer.QUIC:
		if host, found := d.followQUIC(p, j); found {
			return placement{peer: host}
		}
	}
	if d.balancer.isPersistent() {
		return d.placePersistent(j)
	}
	return d.placeByLoad(j)
}

// isDirect reports whether a flow's client means this host, so that no other host may serve the flow.
func (d *decider) isDirect(j *job) bool {
	meansOwner := d.balancer.PeersAreDirect && d.view.isPeerAddr(&j.hdr.Src) || d.balancer.listsAsDirect(j.hdr.Source().Addr())
	return meansOwner && !slices.Contains(d.balancer.TakenOver, d.view.addrs[j.key.Addr])
}

// ListsAsDirect (not promised) reports whether a service lists a client as direct.
func (e Control) ListsAsDirect(name string, client netip.Addr) bool {
	return slices.ContainsFunc(e.view.Load().services, func(s *service) bool {
		return s != nil && s.Name == name && s.currentBalancer().listsAsDirect(client)
	})
}

// placeByLoad decides about a flow whatever became of its client's others.
func (d *decider) placeByLoad(j *job) placement {
	at := d.placeByPolicy(j)
	if at.outcome >= rejected {
		return at
	}
	if trial, isTrial := d.placeTrial(j); isTrial {
		return trial
	}
	return at
}

// placeByPolicy is placeByLoad for a flow that is no trial.
func (d *decider) placeByPolicy(j *job) placement {
	peer, isRefused := d.chooseHost(j)
	switch {
	case isRefused:
		return placement{outcome: rejected}
	case d.shouldDivert(j, peer):
		return placement{divertedFrom: peer, isWatched: true}
	case peer != 0 || !d.balancer.LocalExcluded:
		return placement{peer: peer}
	}
	if peer, found := d.chooseAlternative(j, excludedHosts{0}); found {
		return placement{peer: peer}
	}
	if d.balancer.find(func(h choice.Candidate) bool { return h.Awaited }) != nil {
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
