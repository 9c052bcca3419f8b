package dpr

import (
	"encoding/binary"
	"fmt"
	"math"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/siphash"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

// A decider decides about packets for a service. Those of a known flow go where the flow is
// bound. For a new flow it asks the policy, and binds the flow to the host that was chosen.
//
// A call is what one call of Process shares, and a job what is known about one packet. The
// Offload is the kernel's side, which carries a flow once it is bound.
type decider struct {
	*call
	tracker tracker
	out     sender
}

// decide gives the packet its verdict by its flow's entry. The shard is locked.
func (d *decider) decide(p *Packet, j *job, shard *flowtable.Shard, entry *flowtable.Entry) {
	if p.Peer != 0 {
		d.served(p, j, shard, entry)
		return
	}
	gone := entry != nil && d.lost(PeerID(entry.Peer()))
	if entry != nil && !gone && !reopens(entry, j.hdr) && !d.stuck(j, entry) {
		d.tracker.track(shard, entry, j.hdr)
		d.out.hand(p, j, PeerID(entry.Peer()))
		return
	}
	if entry != nil {
		shard.Delete(entry)
	}
	if gone {
		d.count[peerGone]++
	}
	switch {
	case j.hdr.Proto != header.ProtoTCP || opens(j.hdr):
		d.open(p, j, shard)
	case gone:
		d.out.disown(p, j.hdr)
	default:
		d.unknown(p, j)
	}
}

// reopens reports whether a packet of a known flow starts a new connection on its ports: a
// SYN with a new sequence number, after the old connection has ended or the kernel has
// taken it over. Before that, a SYN is a retransmission, or the server must decide.
func reopens(entry *flowtable.Entry, h *header.Packet) bool {
	switch FlowState(entry.Class()) {
	case Closing, Closed, Staying:
		return opens(h) && h.Seq != entry.ISN
	}
	return false
}

// stuck reports whether the flow's server fails while the flow can still move to another
// host.
func (d *decider) stuck(j *job, entry *flowtable.Entry) bool {
	moves := j.hdr.Proto == header.ProtoUDP || FlowState(entry.Class()) == Embryonic && opens(j.hdr)
	return moves && j.service.fails(d.view, PeerID(entry.Peer()))
}

// served serves a packet that a peer redirected, and follows its flow in order to count it. UDP
// flows always have an entry, since no socket tells how many there are; for TCP see redirectedIn.
func (d *decider) served(p *Packet, j *job, shard *flowtable.Shard, entry *flowtable.Entry) {
	p.Verdict = Local
	if entry != nil && !reopens(entry, j.hdr) {
		d.tracker.track(shard, entry, j.hdr)
		return
	}
	if entry != nil {
		shard.Delete(entry)
	}
	if j.hdr.Proto != header.ProtoTCP {
		j.service.count.in.Add(1)
	} else if !opens(j.hdr) {
		return
	}
	d.bind(j, shard, 0)
}

// unknown decides about a TCP packet that opens no connection and has no entry. Unless
// the Offload knows the flow, the packet goes to the local stack, which answers with a
// reset.
func (d *decider) unknown(p *Packet, j *job) {
	if o := d.engine.cfg.Offload; o != nil {
		if f := carriable(j); o.Find(&f) {
			d.out.hand(p, j, f.Peer)
			return
		}
	}
	d.count[unknownFlow]++
	p.Verdict = Local
}

// open decides about a SYN, or the first datagram of a UDP flow. It asks the policy and binds
// the flow to the chosen host. If there is no room for an entry, this host serves the flow.
func (d *decider) open(p *Packet, j *job, shard *flowtable.Shard) {
	peer, refused := d.choose(j)
	if refused {
		j.service.count.refused.Add(1)
		d.out.refuse(p, j.hdr)
		return
	}
	var repeated, bound bool
	// TCP flows that this host serves need no Offload: the kernel has their sockets.
	if d.engine.cfg.Offload != nil && (peer != 0 || j.hdr.Proto != header.ProtoTCP) {
		peer, repeated, bound = d.bindInKernel(j, peer)
	}
	if !bound && !d.bind(j, shard, peer) {
		d.count[tableFull]++
		peer = 0
	}
	d.out.hand(p, j, peer)
	switch {
	case repeated: // the flow was counted at its first packet
	case peer == 0:
		j.service.count.served.Add(1)
		j.service.keep()
	default:
		j.service.count.out.Add(1)
		if c := d.view.counts(j.key.Service, peer); c != nil {
			c.Entered.Add(1)
		}
	}
}

// choose returns the peer that is to serve a new flow, 0 for this host.
func (d *decider) choose(j *job) (peer PeerID, refused bool) {
	c := j.service.choice.Load()
	if c == nil || j.service.Removed { // a removed endpoint only waits for its old flows to end
		return 0, false
	}
	j.service.refreshServing(d.now)
	flow := d.flow(j.hdr, j.service)
	for range maxPicks {
		peer, refused = c.pick(flow, d.now)
		to := d.view.peer(peer)
		// A peer would take packets from its own address for forged ones.
		if to == nil || to.has(netip.AddrFrom16(j.hdr.Src)) {
			return 0, refused
		}
		if j.service.serves(to, netip.AddrFrom16(j.hdr.Dst)) {
			return peer, false
		}
		flow.Conn = flow.Conn*0x9e3779b97f4a7c15 + 1 // most policies draw their lots from it
	}
	return 0, false
}

// maxPicks is how often a policy is asked about a flow, while it chooses hosts that cannot serve it.
const maxPicks = 4

// flow returns what a policy sees of a new flow.
func (d *decider) flow(h *header.Packet, s *service) lb.Flow {
	f := d.engine.hash(Proto(h.Proto), &h.Src, &h.Dst, h.SrcPort, h.DstPort)
	f.Object = s.object(&h.Dst, h.DstPort)
	return f
}

// hash hashes a connection and its client with the cluster's seed. The bytes are in network order,
// so the hash does not depend on the machine: destination and source address (IPv4 as IPv6-mapped),
// destination and source port, protocol.
func (e *Engine) hash(proto Proto, src, dst *header.Addr, srcPort, dstPort uint16) lb.Flow {
	var buf [37]byte
	copy(buf[0:], dst[:])
	copy(buf[16:], src[:])
	binary.BigEndian.PutUint16(buf[32:], dstPort)
	binary.BigEndian.PutUint16(buf[34:], srcPort)
	buf[36] = byte(proto)
	return lb.Flow{
		Conn:   siphash.Sum64(e.seed, buf[:]),
		Client: siphash.Sum64(e.seed, src[:]),
	}
}

// object returns what tells apart the things that a service serves: the port, or the lower
// half of an IPv6 address; see lb.Flow. A nil service has one port.
func (s *service) object(dst *header.Addr, port uint16) uint64 {
	if netip.AddrFrom16(*dst).Is4In6() || s != nil && s.last() > s.Port {
		return uint64(port)
	}
	return binary.BigEndian.Uint64(dst[8:])
}

// A choice is a snapshot and the picker built from it. peers has the peer of each host in
// the snapshot, and 0 for this host and for hosts that are not peers.
type choice struct {
	snap   *lb.Snapshot
	picker lb.Picker
	peers  []PeerID
	failed atomic.Pointer[string] // what the policy did wrong
}

// pick asks the policy. If that fails, this host serves the flow.
func (c *choice) pick(flow lb.Flow, now time.Duration) (peer PeerID, refused bool) {
	defer c.survive()
	chosen := c.picker.Pick(flow, now)
	if chosen.Do == lb.Send {
		return c.peers[chosen.Host], false
	}
	return 0, chosen.Do == lb.Refuse
}

// survive must be deferred wherever the policy's code runs. Users write policies, and their
// mistakes must not stop the server.
func (c *choice) survive() {
	if p := recover(); p != nil {
		what := fmt.Sprint(p)
		c.failed.CompareAndSwap(nil, &what)
	}
}

// bindInKernel gives a new flow to the Offload, and returns who serves it. If the packet is
// repeated, the Offload has the flow already, and the earlier choice stands. It fails if the
// Offload is full.
func (d *decider) bindInKernel(j *job, peer PeerID) (serves PeerID, repeated, ok bool) {
	f := carriable(j)
	f.Peer = peer
	if repeated, ok = d.engine.cfg.Offload.Carry(&f); !ok {
		d.count[tableFull]++
		return 0, false, false
	}
	return f.Peer, repeated, true
}

// carriable describes a packet's flow for the Offload.
func carriable(j *job) tracking.Carried {
	h := j.hdr
	return tracking.Carried{Service: j.service.Name, Proto: Proto(h.Proto), Client: h.Source(), Dialled: h.Destination(), ISN: h.Seq}
}

// bind adds the flow to the table. It fails if the table is full.
func (d *decider) bind(j *job, shard *flowtable.Shard, peer PeerID) bool {
	state, counts := d.firstState(j.hdr, peer), d.view.counts(j.key.Service, peer)
	start := flowtable.Start{
		Class: flowtable.Class(state), Peer: uint32(peer), ISN: j.hdr.Seq, Seq: j.hdr.Seq + segmentLen(j.hdr),
	}
	if counts != nil {
		start.Flags = counted
	}
	if shard.Insert(j.key, *j.hash, d.millis, &start) == nil {
		return false
	}
	counts.add(1)
	return true
}

// firstState returns the state of a flow that begins with this packet.
func (d *decider) firstState(h *header.Packet, peer PeerID) FlowState {
	switch {
	case h.Proto != header.ProtoTCP:
		return UDPNew
	case peer == 0 && d.engine.cfg.Offload != nil: // the kernel knows its own sockets better
		return Staying
	}
	return Embryonic
}

// keep lets the Offload leave connections to this host without asking: as many as the
// policy is sure about, if SetSockets counts them. The connection that was just left here
// is not counted yet.
func (s *serviceState) keep() {
	c := s.choice.Load()
	if c == nil || s.own.sockets.Load() == nil {
		return
	}
	k, sure := c.picker.(lb.Keeper)
	if !sure {
		return
	}
	defer c.survive()
	s.here.keep(k.Keep() - 1)
	if s.choice.Load() != c {
		s.here.keep(0) // the snapshot was old
	}
}

// keep lets the Offload leave the next n connections to this host.
func (c *flowCounters) keep(n int) {
	c.KeepUntil.Store(c.Kept.Load() + uint32(min(max(n, 0), math.MaxInt32)))
}
