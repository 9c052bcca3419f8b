package dpr

import (
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A host with Constraints.MaxConnections has that many places. It alone counts them, so no report can be too old, and hosts
// may have different limits. A connection takes its place with its SYN, and keeps it until the server's FIN or a reset. A SYN
// that finds none waits at its entry host; see queue.go and invite.go.
//
// A SYN may be forged, so its handshake loses the place when it is overdue, which takes 3 s at most. The limit holds all
// the same: the ACK of such a handshake needs a place again, and is dropped until there is one, as Linux does with a full
// accept queue. So a host can afford to overbook while many handshakes are overdue.
//
// With BPF the kernel keeps the places, by the same rules; see internal/datapath/bpf/src/limit.h.
//
// The full host cannot keep the SYN itself, since that would look like silence to the entry host. nftables' "ct count"
// cannot do the counting: a few half-open handshakes would block a server for a minute.

// fullMark is in the urgent pointer of a refusal, and says that the host is full. An entry host that does not know the mark
// merely tries the next host.
const fullMark = 0xf011

// admits reports whether this host may serve a client of its own. A direct client needs no place.
func (c *callState) admits(j *job) bool {
	return !c.balancer.isLimited() || c.isDirect(j) || c.takePlace(j)
}

// takePlace reports whether this host has room for a job's connection. If so, the caller must give the packet to the stack.
func (c *callState) takePlace(j *job) bool {
	if j.hasPlace || !c.balancer.isLimited() {
		return true
	}
	count := &j.service.count
	// The reservation keeps other goroutines from the place until the flow's entry counts.
	reserved := count.Reserved.Add(1)
	if j.hdr.IsSYN() {
		reserved += count.Stalls.Len()
	}
	if sockets := count.Sockets.Load(); sockets != nil && sockets.Places != nil {
		j.hasPlace = sockets.Places.Take()
	} else {
		j.hasPlace = int(reserved+count.Local.Total()) <= c.balancer.MaxConnections
	}
	if !j.hasPlace {
		count.Reserved.Add(-1)
		c.noteAsker(j)
	}
	return j.hasPlace
}

// settlePlace ends the reservation of takePlace, once the packet has its verdict.
func (j *job) settlePlace() {
	if j.hasPlace {
		j.hasPlace = false
		j.service.count.Reserved.Add(-1)
	}
}

// overbooks reports whether a new handshake is to hold no place, since so many others were not completed.
func (c *callState) overbooks(j *job) bool {
	return c.balancer.isLimited() && j.service.count.Overbook(int32(c.balancer.MaxConnections), c.now)
}

// wouldExceedLimit reports whether a segment may complete a handshake that holds no place, and finds none.
func (c *callState) wouldExceedLimit(j *job, entry *flowtable.Entry) bool {
	if !c.balancer.isLimited() || entry == nil || j.hdr.TCPFlags&header.SYN != 0 {
		return false
	}
	if !conntrack.IsUncountedHandshake(entry) {
		return false
	}
	stalls := &j.service.count.Stalls
	if j.hdr.TCPFlags&header.RST != 0 {
		if conntrack.IsNear(j.hdr.Seq, entry.Seq()) {
			stalls.Remove(j.key)
		}
		return false
	}
	if c.admits(j) {
		stalls.Remove(j.key)
		return false
	}
	// Only a client that has got the SYN-ACK claims a place. Without translation that may not pass here, so any client does.
	if !entry.HasFlags(conntrack.FlagTranslated) || c.nat.acknowledgesSYNACK(entry, j.hdr) {
		stalls.Add(j.key, c.now)
		conntrack.CountSegment(entry) // so that it is not taken for a forged one
	}
	return true
}

// refuseAsFull turns a peer's SYN into a refusal for its entry host. The client must not see it. So it takes the tunnel even
// if that is not known to work, and the SYN is dropped at a shared address, whose entry host may be any.
func (s sender) refuseAsFull(p *Packet, j *job) {
	entryHost := s.view.peer(s.view.entryHost[j.key.Addr])
	if entryHost == nil || !s.view.foreign[j.key.Addr] {
		s.hold(p)
		return
	}
	s.noteAsker(j)
	s.replyRefusal(p, j.hdr, fullMark)
	p.Verdict = ToPeer
	p.Peer = entryHost.id
	p.Mode = max(entryHost.mode, Tunnel)
}

// replyRefusal turns a SYN into a refusal with a further mark, and makes h describe that.
func (s sender) replyRefusal(p *Packet, h *header.Packet, mark uint16) {
	s.replyReset(p, h)
	h.Parse(p.Bytes())
	segment := p.Bytes()[h.L4:]
	header.TCP(segment).SetUrgent(mark)
	header.PutChecksum(segment, header.ProtoTCP, &h.Src, &h.Dst)
	setMark(p, h, refusalMark)
}

// saysFull reports whether a refusal is that of refuseAsFull.
func saysFull(p *Packet, h *header.Packet) bool {
	return header.TCP(p.Bytes()[h.L4:]).Urgent() == fullMark
}
