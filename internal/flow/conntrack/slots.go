package conntrack

import (
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/slots"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// This file keeps the connection slot of a TCP flow that this host serves. Slots are counted apart from the load, which
// packets raise without a check, and also without a limit, since a reload may set one.
//
// Such a flow needs no PeerID, so its entry has the slots.Hold in those bits, with markHold. That takes no memory, and header
// prediction reads the word anyway.

var _ [HostBits - slots.HoldBits]struct{} // compiles only if a Hold fits

// HoldOf returns what a flow has in its service's slots.Table.
func HoldOf(e *flowtable.Entry) slots.Hold { return HoldIn(e.Assignment()) }

// HoldIn is HoldOf for an assignment that was read without the lock.
func HoldIn(a flowtable.Assignment) slots.Hold {
	if a.Peer()&markHold == 0 {
		return slots.None
	}
	return slots.Hold(a.Peer() & hostMask)
}

// SetHold gives a flow that this host serves a Hold that is counted in the table already, and releases its former one.
func SetHold(e *flowtable.Entry, table *slots.Table, hold slots.Hold) {
	former := HoldOf(e)
	e.Assign(e.Peer()&^hostMask|markHold|uint32(hold), e.Seq())
	table.Release(former)
}

// FreeSlot frees the slot of a connection that its server no longer has. The flow keeps its state, and counts as load as
// before. It takes a slot again, without a check, if its server sends data or ApplySocketState gets SocketOpen.
//
// A half-open flow is left alone: its slot lapses by itself, and a server that uses SYN cookies has no socket for it.
func (f *TCPFlow) FreeSlot() {
	if HoldOf(f.Entry) == slots.Connection {
		f.setHold(slots.None)
	}
}

// CloseSlot is FreeSlot for good, since the server has closed its socket.
func (f *TCPFlow) CloseSlot() {
	if !HoldOf(f.Entry).IsHalfOpen() {
		f.setHold(slots.Closed)
	}
}

// keepSlot counts a connection that its server has, even beyond the limit.
func (f *TCPFlow) keepSlot() {
	hold := HoldOf(f.Entry)
	if f.Slots != nil && hold != slots.Connection && hold != slots.Closed && !f.hasServerFIN() {
		f.setHold(f.Slots.AddConnection())
	}
}

// RegainSlot is keepSlot for a client's segment or a lookup that disproves a connection's end. It completes no handshake.
func (f *TCPFlow) RegainSlot() {
	if HoldOf(f.Entry) == slots.None {
		f.keepSlot()
	}
}

// trackSlotByReply updates a flow's slot, given a segment of its server that the flow has not tracked yet.
func (f *TCPFlow) trackSlotByReply(h *header.Packet) {
	hold := HoldOf(f.Entry)
	switch {
	case h.TCPFlags&header.RST != 0:
		// A reset without ACK answers a stray segment, which a handshake survives (RFC 9293, section 3.10.7.4).
		if !hold.IsHalfOpen() || h.TCPFlags&header.ACK != 0 {
			f.setHold(slots.None)
		}
	case h.TCPFlags&header.FIN != 0:
		f.setHold(slots.None)
	case h.TCPFlags&header.SYN != 0:
		if hold.IsFree() { // a new connection has these ports
			f.setHold(slots.HalfOpen)
		}
	case h.PayloadLen > 0 && StateOf(f.Entry) != flowstate.Closed:
		f.keepSlot()
	}
}

func (f *TCPFlow) setHold(hold slots.Hold) {
	if f.Slots != nil {
		SetHold(f.Entry, f.Slots, hold)
	}
}
