package dpr

import (
	"net/netip"

	"github.com/carom-dpr/carom/internal/flow/handshake"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A host that has had no place for a SYN invites its entry host when it has one, so a queue need not keep asking, which
// would cost far more. An invitation takes the way of a refusal, and looks like one. But it has
// invitationMark in its urgent pointer, and in place of a client it has the inviting host's own frontend, with the port 0.
// It is only a hint: it reserves nothing, and may be lost.

const invitationMark = 0xf012

// noteAsker remembers to invite the entry host of a packet that has found no place.
func (c *callState) noteAsker(j *job) {
	a := handshake.Asker{Service: j.key.Service, Frontend: j.hdr.Destination()}
	if c.view.foreign[j.key.Addr] {
		a.Host = c.view.entryHost[j.key.Addr]
	}
	c.askers.Add(a, c.now)
}

// awaitPlace reports whether a service has a free place. If not, the askers are hurried when it may have one.
func (b *batch) awaitPlace(index uint16) (isFree bool) {
	limit := b.view.balancerOf(index).MaxConnections
	if limit == 0 { // also if the service is gone
		return true
	}
	count := &b.view.states[index].count
	if sockets := count.Sockets.Load(); sockets != nil && sockets.Places != nil {
		return sockets.Places.Await(b.askers.Hurry)
	}
	count.Local.OnEnd.Set(b.askers.Hurry)
	return int(count.Local.Total()+count.Stalls.Len()) < limit
}

// inviteAskers invites those whose turn has come. The invitations of peers go into the ready queue.
func (b *batch) inviteAskers() {
	if !b.askers.IsDue(b.now) {
		return
	}
	for _, a := range b.askers.Take(nil, b.now, b.awaitPlace) {
		if a.Host == ThisHost {
			b.redispatcher.handshakes.Invite(a.Service, func(host PeerID) bool { return host == ThisHost }, b.now)
		} else {
			b.invitePeer(a)
		}
	}
}

func (b *batch) invitePeer(a handshake.Asker) {
	to := b.view.peer(a.Host)
	own, found := b.view.findOwnAddr(a.Service, a.Frontend.Addr().Is4())
	if to == nil || !found {
		return
	}
	h := requestOf(TCP, FlowKey{Client: netip.AddrPortFrom(own, 0), Frontend: a.Frontend})
	h.Version = 6
	if own.Is4() {
		h.Version = 4
	}
	p := Packet{Buf: make([]byte, header.IPv6Len+header.TCPLen)}
	b.sender.replyRefusal(&p, &h, invitationMark)
	invitation := deferredPacket{verdict: ToPeer, peer: to.id, mode: max(to.mode, Tunnel)}
	b.ready.push(invitation, func(buf []byte) []byte { return append(buf, p.Bytes()...) })
}

// findOwnAddr returns an address of a service, in one family, by which the peers know this host.
func (v *view) findOwnAddr(index uint16, is4 bool) (_ netip.Addr, found bool) {
	for s := v.services[index]; s != nil; s = s.next {
		for _, a := range s.Addrs {
			i, isKnown := v.frontendIndex(new(a.As16()))
			if isKnown && v.owner[i] == NoPeer && !s.Removed && a.Is4() == is4 {
				return a, true
			}
		}
	}
	return netip.Addr{}, false
}

func isInvitation(p *Packet, h *header.Packet) bool {
	return h.DstPort == 0 && h.RefusesSYN() && header.TCP(p.Bytes()[h.L4:]).Urgent() == invitationMark
}

// onInvitation wakes the queues of a service. An Offload does not say which peer has sent a packet, so the address must.
func (r *redispatcher) onInvitation(s *service, h *header.Packet) {
	from := netip.AddrFrom16(h.Dst)
	r.handshakes.Invite(s.index, func(host PeerID) bool {
		to := r.view.peer(host)
		return to != nil && to.hasAddr(from)
	}, r.now)
}
