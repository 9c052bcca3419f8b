package dpr

import (
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A FlowInfo describes one flow for people to look at.
type FlowInfo struct {
	// Service is the service's name.
	Service string
	// Proto is the service's protocol.
	Proto Proto
	// Client is the client's address and port, Dialled the address and port that it
	// dialled.
	Client, Dialled netip.AddrPort
	// Inner has the ends that the server sees, if this host serves the flow and translates flows;
	// otherwise it is zero.
	Inner Ends
	// State is how far the flow has come.
	State FlowState
	// Peer is the host that serves it; empty for this host.
	Peer string
	// Lost means that the host that served the flow is no longer a peer, so the flow's next
	// packet is answered with a reset.
	Lost bool
	// Idle is the time since the last packet.
	Idle time.Duration
}

// Flows iterates over the flow table and, in a node, the flows that the kernel carries, in no
// order. Packets are processed meanwhile: a flow that comes or goes may be seen or not, and
// one that stays is seen once. The loop's body may take its time, since no lock is held.
func (e *Engine) Flows(now time.Time) iter.Seq[FlowInfo] {
	return func(yield func(FlowInfo) bool) {
		// The view is loaded after each flow, whose address or peer may be new.
		w := e.watch.Load()
		if e.cfg.Offload != nil {
			for f := range e.cfg.Offload.Flows() {
				if !yield(e.view.Load().carried(&f)) {
					return
				}
			}
		}
		for entry := range e.table.All() {
			f, ok := e.view.Load().flow(&entry, e.millis(now))
			f.Idle += time.Duration(entry.Waits()) * w.every[entry.Class()]
			if ok && !yield(f) {
				return
			}
		}
	}
}

// carried describes a flow that the Offload has.
func (v *view) carried(f *tracking.Carried) FlowInfo {
	flow := FlowInfo{Service: f.Service, Proto: f.Proto, Client: f.Client, Dialled: f.Dialled, State: f.State, Idle: f.Idle}
	if p := v.peer(f.Peer); p != nil {
		flow.Peer = p.name
	} else {
		flow.Lost = f.Peer != 0
	}
	return flow
}

// flow describes an entry. It fails for fragments, and for flows of removed services.
func (v *view) flow(e *flowtable.Entry, now uint32) (FlowInfo, bool) {
	index := int(e.Key.Service)
	if index >= len(v.services) || v.services[index] == nil {
		return FlowInfo{}, false
	}
	f := FlowInfo{
		Service: v.services[index].Name,
		Proto:   v.services[index].Proto,
		Client:  netip.AddrPortFrom(addrOf(e.Key.Client), e.Key.ClientPort),
		Dialled: v.at(&e.Key),
		State:   FlowState(e.Class()),
		Idle:    time.Duration(int32(now-e.Touched())) * time.Millisecond,
	}
	if p := v.peer(PeerID(e.Peer())); p != nil {
		f.Peer = p.name
	} else {
		f.Lost = e.Peer() != 0
	}
	return f, true
}

// Enter adds a flow that f.Peer says it serves for this host. This host has lost its own
// record of it, or answers for the host that handed it over. Set Proto, Client, Dialled and
// State of f, too. A known flow stays as it is, unless no peer has confirmed it yet: if the
// peer lost the client's SYN, the client may have come in by another host since. Enter
// fails if there is no such service or peer, or no room.
func (e control) Enter(f *tracking.Carried, now time.Time) (ok bool) {
	v := e.view.Load()
	key, service := v.keyOf(f.Proto, f.Client, f.Dialled)
	if service == nil || v.peer(f.Peer) == nil {
		return false
	}
	f.Service = service.Name
	if e.cfg.Offload != nil {
		_, ok = e.cfg.Offload.Carry(f)
		return ok
	}
	shard, entry := e.table.Find(&key)
	defer shard.Unlock()
	if entry != nil && (PeerID(entry.Peer()) == f.Peer || confirmed(FlowState(entry.Class()))) {
		return true
	}
	if entry != nil {
		shard.Delete(entry)
	}
	// The next sequence number is unknown, so only the serving host can say when the flow
	// ends.
	start := flowtable.Start{Class: flowtable.Class(f.State), Peer: uint32(f.Peer), Flags: leapt}
	if entry = shard.Insert(&key, e.table.Hash(&key), e.millis(now), &start); entry != nil {
		v.begin(entry)
	}
	return entry != nil
}

// confirmed reports whether the host that serves a flow is known to have it.
func confirmed(s FlowState) bool {
	return s == Established || s == Closing || s == UDPFlow
}
