package dpr

import (
	"cmp"
	"math"
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/slots"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file enforces Constraints.MaxConnections, like HAProxy's maxconn. Each serving host counts its own connection
// slots, so stale load reports cannot break the limit, and hosts may have different limits. Package slots has the rule.
// With BPF the kernel applies it, and the engine only takes the slots of this host's own clients.
//
// Example: h2 has one slot.
//
//	h1 redirects A's SYN to h2    A takes the slot
//	h1 redirects B's SYN to h2    h2 answers "full"; h1 queues B (queue.go)
//	h2's server sends A a FIN     the slot is free; h2 tells h1 (invite.go)
//
// A half-open connection loses its slot after about 3 s, since its SYN may be forged. If its ACK comes later and the server
// is full, h2 drops the ACK, as Linux does when an accept queue is full.
//
// The full host cannot keep the SYN itself, since that would look like silence to the entry host. nftables' "ct count"
// cannot do the counting: a few half-open handshakes would block a server for a minute.
//
// Limit: in a SYN flood, a client that was admitted without a slot is connected, but its data waits until a slot is
// free, even beyond handshake.MaxWait.

// fullMark is the urgent pointer of the TCP reset by which a serving host tells an entry host that it has no free slot.
// An entry host that does not know the mark takes that reset for an ordinary refusal, and tries the next host.
const fullMark = 0xf011

// A slotPool has the connection slots of a service, on the heap or in the kernel. Its methods are those of slots.Table.
type slotPool interface {
	Take(limit, reserved int, now time.Duration) (_ slots.State, ok bool)
	Await(limit, reserved int, f func(), now time.Duration) (isFree bool, lapseAt time.Duration)
	Usage(now time.Duration) control.SlotUsage
}

func (s *serviceState) slotPool() slotPool {
	if sockets := s.count.Sockets.Load(); sockets != nil && sockets.Places != nil {
		return kernelSlots{sockets}
	}
	return &s.count.Slots
}

// kernelSlots is the slotPool of the BPF datapath. The BPF programs know the limit, the time and each flow's slot
// themselves, so its methods ignore the limit and the time that they are given, and return no slot to record.
type kernelSlots struct{ sockets *control.Sockets }

func (k kernelSlots) Take(_, reserved int, _ time.Duration) (_ slots.State, ok bool) {
	if pool, canReserve := k.sockets.Places.(control.Slots); canReserve {
		return slots.None, pool.TakeUnreserved(reserved)
	}
	return slots.None, k.sockets.Places.Take()
}

func (k kernelSlots) Await(_, reserved int, f func(), _ time.Duration) (isFree bool, lapseAt time.Duration) {
	if pool, canReserve := k.sockets.Places.(control.Slots); canReserve {
		return pool.AwaitUnreserved(reserved, f), 0
	}
	return k.sockets.Places.Await(f), 0
}

func (k kernelSlots) Usage(time.Duration) control.SlotUsage {
	if pool, isDetailed := k.sockets.Places.(control.Slots); isDetailed {
		return pool.Usage()
	}
	return control.SlotUsage{Connections: int(k.sockets.Live.Load())}
}

// SlotUsage returns what holds the connection slots of a TCP service on this host, with any datapath. It is cheap. The
// result is zero if there is no such service.
func (c Control) SlotUsage(service string, now time.Time) control.SlotUsage {
	s := c.engine.view.Load().findService(service)
	if s == nil {
		return control.SlotUsage{}
	}
	usage := s.slotPool().Usage(c.engine.clock(now))
	usage.Reserved, _ = s.countReserved(c.engine.clock(now))
	return usage
}

// admits reports whether this host may serve a client that has dialled it. If the service has a limit, admits takes a
// slot for the client's SYN. A direct client is admitted without a slot.
func (c *callState) admits(j *job) bool {
	return !c.balancer.isLimited() || c.isDirect(j) || c.takeSlot(j)
}

// takeSlot takes a connection slot for a client's SYN, and reports whether one was free. After true, the caller must
// deliver the SYN to this host's TCP stack. After false, the SYN's entry host will be told when a slot is free.
func (c *callState) takeSlot(j *job) bool {
	if j.hasSlot || !c.balancer.isLimited() {
		return true
	}
	var reserved int
	if !c.view.foreign[j.key.Addr] {
		reserved, _ = j.service.countReserved(c.now)
	}
	pool := j.service.slotPool()
	limit := c.balancer.MaxConnections
	if !c.backlog.hasRouter() || j.service.count.Pacer.Admit(pool.Usage(c.now), limit, c.now) {
		j.slotState, j.hasSlot = pool.Take(limit, reserved, c.now)
	}
	if !j.hasSlot {
		c.noteWaitingHost(j)
	}
	return j.hasSlot
}

// settleSlot is called when the engine has decided what to do with a packet. If takeSlot has taken a slot for the
// packet, and no entry of the flow table has recorded that slot, settleSlot frees it again.
func (j *job) settleSlot() {
	if j.hasSlot {
		j.service.count.Slots.Release(j.slotState)
		j.slotState = slots.None
		j.hasSlot = false
	}
}

// beginHandshake marks a flow that this host serves as half open, and gives it the slot that its SYN has taken, if any.
func (c *callState) beginHandshake(j *job, entry *flowtable.Entry) {
	table := &j.service.count.Slots
	slotState := cmp.Or(j.slotState, slots.HalfOpen)
	if missesACK := c.hasSteering && !isClaimed(entry); missesACK && !c.balancer.isLimited() {
		// nftables will deliver the client's ACK without showing it to the engine. The engine learns of the connection
		// only a second later, from the kernel's table of sockets. So the handshake gets a slot although there is no
		// limit, in case a reload sets one meanwhile.
		slotState = table.AddOpening(c.now)
	}
	j.slotState = slots.None
	conntrack.SetSlotState(entry, table, slotState)
}

// needsSlot reports whether a packet is a SYN that needs a slot, although this host has an entry for its ports: the
// client reuses them, or the server has refused an earlier copy of the SYN.
func (c *callState) needsSlot(j *job, entry *flowtable.Entry) bool {
	if !j.hdr.IsSYN() || !c.balancer.isLimited() || c.hasOffload {
		return false
	}
	return conntrack.IsLocal(entry) && conntrack.SlotStateOf(entry).IsFree()
}

// admitSegment checks the ACK of a half-open flow against the limit, and counts its connection. It returns false if the
// segment must be dropped, and true for any other packet. entry may be nil.
func (c *callState) admitSegment(j *job, entry *flowtable.Entry) bool {
	isACK := j.hdr.TCPFlags&(header.SYN|header.RST|header.ACK) == header.ACK
	if entry == nil || !isACK || c.hasOffload || !conntrack.SlotStateOf(entry).IsHalfOpen() {
		return true
	}
	table := &j.service.count.Slots
	if !c.balancer.isLimited() || conntrack.SlotStateOf(entry).IsPresumed() {
		endPresumedCheck(c.store, j, entry)
		conntrack.SetSlotState(entry, table, table.AddConnection())
		return true
	}
	limit := c.balancer.MaxConnections
	if !c.view.foreign[j.key.Addr] && c.isDirect(j) {
		limit = math.MaxInt
	}
	if !c.completesHandshake(j, entry) {
		// This ACK does not acknowledge the server's SYN-ACK, so it is probably forged, or left over from an earlier
		// connection. It gets no slot. Yet the server might accept it: for the SYN cookie of an earlier SYN, or because
		// it acknowledges data of TCP Fast Open. So it is dropped while the server is full. Otherwise it passes, and
		// the connection gets its slot once a segment of the server or a lookup of its socket shows that it exists.
		//
		// A segment of an established connection always passes. Such a flow is marked as half open only because a stray
		// SYN had its ports.
		return conntrack.IsConnected(conntrack.StateOf(entry)) || !table.IsFull(limit)
	}
	if table.AdmitConnection(limit) {
		conntrack.SetSlotState(entry, table, slots.Connection)
		return true
	}
	conntrack.SetSlotState(entry, table, table.AddBlockedACK(c.now))
	return false
}

// completesHandshake reports whether a client's segment acknowledges the server's SYN-ACK. If the SYN-ACK may have left
// this host without passing the engine, the engine does not know its sequence number, and takes any ACK for the right
// one.
//
// Limit: at an address that the hosts share, or after the router's restart, a forged ACK can therefore keep or take a
// slot in user space. A late segment of an ended connection can likewise hold one for about 3 s. An ACK with the right
// number passes even if its checksum is wrong.
func (c *callState) completesHandshake(j *job, entry *flowtable.Entry) bool {
	if c.nat.hasSYNACK(entry) {
		return c.nat.acknowledgesSYNACK(entry, j.hdr)
	}
	seesSYNACK := entry.HasFlags(conntrack.FlagTranslated) && conntrack.IsSeqTrusted(entry)
	return !seesSYNACK
}

// mustSeeACK reports whether nftables must send the rest of a local handshake through the engine, so that admitSegment
// can check the client's ACK against the limit. Callers skip that while the server is far from its limit, and count the
// connection from its SYN on; see limit_presumed.go.
func (c *callState) mustSeeACK() bool { return c.hasSteering && c.balancer.isLimited() }

// countInherited counts a TCP flow that this host has served since before this engine started, as after a router's
// restart. A connection gets a slot even beyond the limit, since the server has it already. That includes a half-closed
// connection, on which the server may still be working. A half-open flow gets no slot, since its SYN may be older than
// the 3 s for which a handshake keeps one. Its ACK will be checked against the limit.
func (c *callState) countInherited(entry *flowtable.Entry) {
	table := c.view.slotsOf(entry)
	switch state := conntrack.StateOf(entry); {
	case table == nil:
	case state == flowstate.Embryonic:
		conntrack.SetSlotState(entry, table, slots.HalfOpen)
	case conntrack.IsConnected(state):
		conntrack.SetSlotState(entry, table, table.AddConnection())
		c.view.states[entry.Key.Service].hasInheritedHolders.Store(true)
	}
}

// slotsOf returns the table in which a flow's connection slot is counted. It returns nil if a peer serves the flow, or
// if the flow's service was added after this snapshot of the engine's configuration was made.
func (v *view) slotsOf(entry *flowtable.Entry) *slots.Table {
	if !conntrack.IsLocal(entry) || int(entry.Key.Service) >= len(v.states) {
		return nil
	}
	return &v.states[entry.Key.Service].count.Slots
}

// refuseAsFull turns a SYN that a peer has redirected here into a TCP reset that says "full", and addresses the reset
// to that peer. The client must not get the reset, since it would give up. So the reset always goes through the tunnel,
// even if the tunnel to that peer is not known to work.
//
// If the client has dialled an address that several hosts share, this host cannot tell which peer the SYN came from. It
// then drops the SYN, and the client retransmits it.
func (s sender) refuseAsFull(p *Packet, j *job) {
	entryHost := s.view.peer(s.view.entryHost[j.key.Addr])
	if entryHost == nil || !s.view.foreign[j.key.Addr] {
		s.dropForRetransmission(p)
		return
	}
	s.noteWaitingHost(j)
	s.replyRefusal(p, j.hdr, fullMark)
	p.Verdict = ToPeer
	p.Peer = entryHost.id
	p.Mode = max(entryHost.mode, Tunnel)
}

// replyRefusal rewrites a SYN into a TCP reset for an entry host, and updates h to match. The reset's window is set to
// refusalMark, which tells the entry host that a new connection is refused, and no open one is reset. Its urgent
// pointer is set to mark, which says more: fullMark that this host is full, and invitationMark that it has room again.
func (s sender) replyRefusal(p *Packet, h *header.Packet, mark uint16) {
	s.replyReset(p, h)
	h.Parse(p.Bytes())
	segment := p.Bytes()[h.L4:]
	header.TCP(segment).SetUrgent(mark)
	header.PutChecksum(segment, header.ProtoTCP, &h.Src, &h.Dst)
	setMark(p, h, refusalMark)
}

// saysFull reports whether a peer's refusal of a SYN means that the peer has no free connection slot.
func saysFull(p *Packet, h *header.Packet) bool {
	return header.TCP(p.Bytes()[h.L4:]).Urgent() == fullMark
}
