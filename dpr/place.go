package dpr

import (
	"slices"

	"github.com/carom-dpr/carom/internal/tracking"
)

// A placement says what becomes of a new flow.
type placement struct {
	peer PeerID // 0 is this host
	how  outcome
}

type outcome uint8

const (
	placed  outcome = iota
	onTrial         // at an ejected peer
	denial          // the client is refused
	delay           // the packet is dropped, since a host will soon be there when the client repeats it
)

// rules are a service's verdicts, as they apply to new flows.
type rules struct{ *tracking.Constraints }

// getRules returns the rules of an endpoint. A removed one has none.
func (s *service) getRules() rules {
	if s.Removed {
		return rules{&noVerdicts}
	}
	return rules{s.loadVerdicts()}
}

func (r rules) isPersistent() bool { return r.Persistence > 0 }

// find returns the first host of which something is true, or nil.
func (r rules) find(is func(tracking.Candidate) bool) *tracking.Candidate {
	if i := slices.IndexFunc(r.Hosts, is); i >= 0 {
		return &r.Hosts[i]
	}
	return nil
}

func (r rules) findHash(hash uint32) *tracking.Candidate {
	return r.find(func(h tracking.Candidate) bool { return h.Hash == hash })
}

func (r rules) findID(id string) *tracking.Candidate {
	return r.find(func(h tracking.Candidate) bool { return h.ID == id })
}

// place decides about a new flow.
func (d *decider) place(j *job) placement {
	r := j.service.getRules()
	if r.isPersistent() {
		return d.placeClient(j, r)
	}
	return d.placeByLoad(j, r)
}

// placeByLoad decides about a flow whatever became of its client's others.
func (d *decider) placeByLoad(j *job, r rules) placement {
	if peer := d.chooseTrial(j); peer != 0 {
		return placement{peer, onTrial}
	}
	peer, isRefused := d.choose(j)
	switch {
	case isRefused:
		return placement{how: denial}
	case peer != 0 || !r.LocalExcluded:
		return placement{peer: peer}
	}
	if c := j.service.choice.Load(); c != nil {
		if peer, found := d.chooseOther(j, c, exclusion{0}); found {
			return placement{peer: peer}
		}
	}
	if r.find(func(h tracking.Candidate) bool { return h.Awaited }) != nil {
		return placement{how: delay}
	}
	return placement{how: denial}
}

// turnAway gives a packet its verdict if its flow has no host, and reports whether it has.
func (d *decider) turnAway(p *Packet, j *job, at placement) bool {
	switch at.how {
	case denial:
		d.refuse(p, j)
	case delay:
		d.count[held]++
		p.Verdict = Drop
	}
	return at.how >= denial
}
