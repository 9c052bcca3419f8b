package dpr

import (
	"encoding/binary"
	"fmt"
	"math"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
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
	// asClient describes the client's packets of a flow whose reply is looked at.
	asClient header.Packet
	found    binding // see findBinding
}

// decide gives the packet its verdict by its flow's entry. The shard is locked.
func (d *decider) decide(p *Packet, j *job, shard *flowtable.Shard, entry *flowtable.Entry) {
	if d.view.isRedirected(p, j.key.Addr) {
		d.serveRedirected(p, j, shard, entry)
		return
	}
	gone := entry != nil && d.lost(PeerID(entry.Peer()))
	if entry != nil && !gone && !d.reopens(entry, j.hdr) && !d.mustMove(j, entry) {
		if entry.Peer() != 0 && (opens(j.hdr) || entry.Flags()&relayed != 0) && d.revise(p, j, d.findBinding(j, entry)) {
			return
		}
		d.tracker.track(shard, entry, j.hdr)
		d.out.route(p, j, entry)
		return
	}
	if entry != nil {
		shard.Delete(entry)
	}
	if gone {
		d.count[peerGone]++
	}
	switch {
	case d.followCarried(p, j):
	case j.hdr.Proto != header.ProtoTCP:
		d.openFlow(p, j, shard)
	case opens(j.hdr):
		d.openConnection(p, j, shard)
	case gone:
		d.out.disown(p, j.hdr)
	default:
		d.unknown(p, j, shard)
	}
}

// reopens reports whether a packet of a known flow starts a new connection on its ports: a
// SYN with a new sequence number, after the old connection has ended or the kernel has
// taken it over. Before that, a SYN is a retransmission, or the server must decide.
//
// After the client's FIN, its server may still be sending. If the engine is going to learn the real end, it waits for
// that, so that a forged SYN cannot move the connection.
func (d *decider) reopens(entry *flowtable.Entry, h *header.Packet) bool {
	switch FlowState(entry.Class()) {
	case Closing:
		learnsEnd := entry.Flags()&translated != 0 || d.engine.cfg.QueryPeers && entry.Peer() != 0
		return !learnsEnd && opens(h) && h.Seq != entry.ISN
	case Closed, LocalPending:
		return opens(h) && h.Seq != entry.ISN
	}
	return false
}

// mustMove reports whether a flow is to leave a host that fails. A handshake with a peer does that by itself; see
// redispatch.go.
func (d *decider) mustMove(j *job, entry *flowtable.Entry) bool {
	if FlowState(entry.Class()) == LocalPending {
		// It may have stayed for lack of peers, as when the router starts. The Offload passes a repeated SYN on only
		// if this host has not answered it, so no client gets two SYN-ACKs.
		c := j.service.choice.Load()
		return opens(j.hdr) && c != nil && c.homeHas(lb.Unhealthy)
	}
	return j.hdr.Proto == header.ProtoUDP && j.service.fails(d.view, PeerID(entry.Peer()))
}

// followCarried reports whether the Offload carries a packet's flow, and if so gives the packet its verdict.
func (d *decider) followCarried(p *Packet, j *job) bool {
	if d.engine.cfg.Offload == nil {
		return false
	}
	b := d.findBinding(j, nil)
	if d.lost(b.Peer) || b.State == Closed && (b.Peer == 0 || opens(j.hdr)) {
		return false
	}
	if !d.revise(p, j, b) {
		d.pass(p, j, b)
	}
	return true
}

// unknown gives a TCP packet that opens no connection, and belongs to none, to the local stack. That answers with a
// reset.
func (d *decider) unknown(p *Packet, j *job, shard *flowtable.Shard) {
	d.count[unknownFlow]++
	if d.engine.cfg.Offload == nil {
		d.admit(p, j, shard, nil)
	} else {
		d.out.hand(p, j, 0)
	}
}

// openFlow decides about the first datagram of a UDP flow.
func (d *decider) openFlow(p *Packet, j *job, shard *flowtable.Shard) {
	if at := d.place(j); !d.turnAway(p, j, at) {
		d.bind(p, j, shard, at.peer, false)
	}
}

func (d *decider) refuse(p *Packet, j *job) {
	j.service.count.refused.Add(1)
	d.out.refuse(p, j.hdr)
}

// bind binds a new flow to a host, sends its first packet there, and returns who serves it. If there is no room for
// an entry, that is this host. If this host must not serve it, the flow is refused.
func (d *decider) bind(p *Packet, j *job, shard *flowtable.Shard, peer PeerID, isRelayed bool) PeerID {
	var repeated, isBound bool
	if d.engine.cfg.Offload != nil {
		peer, repeated, isBound = d.offload(j, peer, isRelayed)
	} else if entry := d.redirect(j, shard, peer, isRelayed); entry != nil {
		d.out.route(p, j, entry)
		isBound = true
	}
	switch {
	case !isBound && j.service.getRules().LocalExcluded:
		d.refuse(p, j)
		return 0
	case d.engine.cfg.Offload != nil:
		if !isBound {
			d.noteStaying(j, shard)
		}
		d.out.hand(p, j, peer)
	case !isBound:
		peer = 0
		d.admit(p, j, shard, nil)
	}
	switch {
	case repeated: // the flow was counted at its first packet
	case peer == 0:
		j.service.count.served.Add(1)
		j.service.keep()
	default:
		j.service.count.out.Add(1)
	}
	return peer
}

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
	if netip.AddrFrom16(*dst).Is4In6() || s != nil && s.hasPorts {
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
	self   int                    // the index of this host, or -1
	failed atomic.Pointer[string] // what the policy did wrong
}

// pick asks the policy. If that fails, this host serves the flow.
func (c *choice) pick(flow lb.Flow, now time.Duration) (peer PeerID, refused bool) {
	defer c.survive()
	chosen := c.picker.Pick(flow, now)
	if chosen.Action == lb.Redirect {
		return c.peers[chosen.Host], false
	}
	return 0, chosen.Action == lb.Refuse
}

// survive must be deferred wherever the policy's code runs. Users write policies, and their
// mistakes must not stop the server.
func (c *choice) survive() {
	if p := recover(); p != nil {
		what := fmt.Sprint(p)
		c.failed.CompareAndSwap(nil, &what)
	}
}

// offload gives a new flow to the Offload, and returns who serves it. If the packet is repeated, the Offload
// has the flow already, and the earlier choice stands.
func (d *decider) offload(j *job, peer PeerID, isRelayed bool) (serves PeerID, repeated, isCarried bool) {
	if peer == 0 && j.hdr.Proto == header.ProtoTCP { // the kernel has its socket
		return 0, false, false
	}
	f := carriable(j)
	f.Peer, f.Relayed = peer, isRelayed
	if repeated, ok := d.engine.cfg.Offload.Install(&f); ok {
		return f.Peer, repeated, true
	}
	d.count[tableFull]++
	return 0, false, false
}

// noteStaying remembers a flow that this host serves, and that the Offload does not carry.
func (d *decider) noteStaying(j *job, shard *flowtable.Shard) {
	start := firstOf(j.hdr, 0)
	if j.hdr.Proto == header.ProtoTCP {
		start.Class = flowtable.Class(LocalPending)
	}
	if entry := shard.Insert(j.key, *j.hash, d.millis, &start); entry != nil {
		d.view.begin(entry)
	} else {
		d.count[tableFull]++
	}
}

// carriable describes a packet's flow for the Offload.
func carriable(j *job) flowRecord {
	h := j.hdr
	return flowRecord{Service: j.service.Name, Proto: Proto(h.Proto), FlowKey: FlowKey{Client: h.Source(), Frontend: h.Destination()}, ISN: h.Seq, Path: tracking.PathIndex(j.key.Addr)}
}

// redirect binds a new flow to a peer. It returns nil if this host is to serve the flow after all.
func (d *decider) redirect(j *job, shard *flowtable.Shard, peer PeerID, isRelayed bool) *flowtable.Entry {
	to, h := d.view.peer(peer), j.hdr
	if to == nil {
		return nil
	}
	// While this SYN waited for the engine, the kernel may have served a copy.
	if s := d.engine.cfg.Steering; s != nil && opens(h) && s.HasConnection(FlowKey{Client: h.Source(), Frontend: h.Destination()}, false) {
		return nil
	}
	f := newFlow{shard: shard, key: j.key, hash: *j.hash, start: firstOf(h, peer)}
	if isRelayed {
		f.start.Flags = relayed
	}
	if server, isBackend := to.server(j.service.Name, h.Destination().Addr()); isBackend && !d.takeSourcePort(&f, h.Proto, server) {
		d.count[tableFull]++
		return nil
	}
	entry := d.insert(&f)
	if entry != nil {
		d.view.begin(entry)
	}
	return entry
}

// firstOf returns the entry of a flow that begins with this packet.
func firstOf(h *header.Packet, peer PeerID) flowtable.Start {
	state := Embryonic
	if h.Proto != header.ProtoTCP {
		state = UDPNew
	}
	return flowtable.Start{Class: flowtable.Class(state), Peer: uint32(peer), ISN: h.Seq, Seq: h.Seq + segmentLen(h)}
}

// keep lets the Offload leave connections to this host without asking: as many as the
// policy is sure about, if SetSocketCounts counts them. The connection that was just left here
// is not counted yet.
func (s *serviceState) keep() {
	c := s.choice.Load()
	if c == nil || s.own.sockets.Load() == nil || needsAllSYNs(s.loadVerdicts()) {
		return
	}
	k, sure := c.picker.(lb.QuotaPicker)
	if !sure {
		return
	}
	defer c.survive()
	s.here.keep(k.LocalQuota() - 1)
	if s.choice.Load() != c {
		s.here.keep(0) // the snapshot was old
	}
}

// needsAllSYNs reports whether more than the policy decides about new connections.
func needsAllSYNs(v *tracking.Constraints) bool {
	return len(v.Ejected) > 0 || v.Persistence > 0 || v.LocalExcluded
}

// keep lets the Offload leave the next n connections to this host.
func (c *flowCounters) keep(n int) {
	c.QuotaLimit.Store(c.QuotaUsed.Load() + uint32(min(max(n, 0), math.MaxInt32)))
}
