package dpr

import (
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// A FlowKey identifies a flow of one protocol by its two ends.
type FlowKey struct {
	// Client is the client's address and port, and Frontend is the address and port that it dials.
	Client, Frontend netip.AddrPort
}

// A Flow describes one flow for people to look at.
type Flow struct {
	// FlowKey is the tuple that the client sees.
	FlowKey
	// Service is the service's name.
	Service string
	// Peer is the name of the peer that serves the flow. It is empty for this host, and for a peer that is gone.
	Peer string
	// State says how far the flow has come, in a word such as "embryonic", "established", "closing" or "udp".
	State string
}

// Flows iterates over the flows, in no order. Packets are processed meanwhile: a flow that comes or goes may be seen
// or not, and one that stays is seen once. The loop's body may take its time, since no lock is held.
func (e *Engine) Flows() iter.Seq[Flow] {
	return func(yield func(Flow) bool) {
		for f := range e.Control().DescribeFlows(e.epoch) {
			if !yield(Flow{FlowKey: f.FlowKey, Service: f.Service, Peer: f.Peer, State: f.State.String()}) {
				return
			}
		}
	}
}

// DescribeFlows is Engine.Flows with all details. It includes the flows that are offloaded to the kernel.
func (e Control) DescribeFlows(now time.Time) iter.Seq[FlowInfo] {
	return func(yield func(FlowInfo) bool) {
		// The view is loaded after each flow, whose address or peer may be new.
		for f := range e.store.Flows() {
			if !yield(e.view.Load().describeOffloaded(&f)) {
				return
			}
		}
		for entry := range e.table.All() {
			f, ok := e.view.Load().describeEntry(&entry)
			if ok && e.hasInnerTuple(hostOf(&entry)) {
				f.Inner = e.findInner(&entry.Key)
				f.SeenReply = f.Proto == UDP && udpFlow{&entry}.hasReply()
				f.Unreplied = f.Proto == UDP && udpFlow{&entry}.isUnreplied()
			}
			f.Idle = e.idleTime(&entry, e.millis(now))
			if ok && !yield(f) {
				return
			}
		}
	}
}

// describeOffloaded describes a flow that the Offload has.
func (v *view) describeOffloaded(f *FlowRecord) FlowInfo {
	flow := FlowInfo{Service: f.Service, Proto: f.Proto, FlowKey: f.FlowKey, State: f.State, Idle: f.Idle}
	if p := v.peer(f.Peer); p != nil {
		flow.Peer = p.name
	} else {
		flow.PeerGone = f.Peer != 0
	}
	return flow
}

// idleTime returns the time since an entry's last packet. now is in the table's milliseconds.
func (e *Engine) idleTime(entry *flowtable.Entry, now uint32) time.Duration {
	idle := time.Duration(int32(now-entry.Touched())) * time.Millisecond
	idle += time.Duration(entry.Renewals()) * e.schedule.Load().interval[entry.Class()] // each review touches the entry
	if isUDP(stateOf(entry)) && entry.Peer() != 0 {
		idle += time.Duration(udpFlow{entry}.get(udpIdleBefore)) * time.Second
	}
	return idle
}

// describeEntry describes an entry, apart from its idle time. It fails for fragments and for flows of removed services.
func (v *view) describeEntry(e *flowtable.Entry) (FlowInfo, bool) {
	index := int(e.Key.Service)
	if index >= len(v.services) || v.services[index] == nil {
		return FlowInfo{}, false
	}
	f := FlowInfo{
		Service: v.services[index].Name,
		Proto:   v.services[index].Proto,
		FlowKey: FlowKey{Client: netip.AddrPortFrom(addrOf(e.Key.Client), e.Key.ClientPort), Frontend: v.frontendOf(&e.Key)},
		State:   stateOf(e),
	}
	if p := v.peer(hostOf(e)); p != nil {
		f.Peer = p.name
	} else {
		f.PeerGone = e.Peer() != 0
	}
	return f, true
}

// findInner returns the inner tuple of a flow that has one, or the zero key if it is gone.
func (e *Engine) findInner(key *flowtable.Key) FlowKey {
	shard, entry := e.table.Find(key)
	defer shard.Unlock()
	if entry == nil || !e.hasInnerTuple(hostOf(entry)) {
		return FlowKey{}
	}
	return e.view.Load().innerTuple(e.table.Twin(entry))
}

// AddFlow adds a flow that has begun without this engine: an earlier one had it, this host has taken over its entry
// host's address, or the kernel has served it. Set FlowKey, Proto, State and Peer of f, and Inner and Relayed if the flow is
// translated. Of a UDP flow, also set Unreplied if this host serves it, and otherwise Idle, SeenReply and IsFirstNews, which
// decide whose record stays if the flow is known already. AddFlow fails if there is no such service or peer, if another flow has the inner tuple,
// or if there is no room.
func (e Control) AddFlow(f *FlowRecord, now time.Time) (ok bool) {
	v := e.view.Load()
	key, service := v.keyOf(f.Proto, f.FlowKey)
	if service == nil || v.peer(f.Peer) == nil && !e.hasInnerTuple(f.Peer) {
		return false
	}
	f.Service, f.QUIC = service.Name, service.activeBalancer().QUIC
	return e.store.add(&callState{engine: e.Engine, view: v, millis: e.millis(now)}, f, &key)
}

// idleTolerance is by how much two hosts' idle times of a flow may differ although they stem from the same datagram.
// BPF's clock ticks about once a second.
const idleTolerance = 2 * time.Second

// replaces reports whether a record that AddFlow gets is to replace the one that this host has. It is the only rule for
// that, whichever store has the flow.
func (f *FlowRecord) replaces(known *FlowRecord) bool {
	if f.Peer == 0 || f.Peer == known.Peer {
		return false
	}
	if f.Proto == TCP {
		// If the chosen peer lost the client's SYN, the client may have come in by another host since.
		return !known.isSettled()
	}
	// A host that has lost its records serves the flows of its peers by mistake, until it hears of them.
	if f.IsFirstNews && known.Peer == 0 {
		return true
	}
	// A flow that has moved is still listed by its former host. Its session is where it was answered last.
	return f.SeenReply && f.Idle+idleTolerance < known.Idle
}

// isSettled reports whether the host that serves a TCP flow is known to have it, or is this one and will know soon.
func (f *FlowRecord) isSettled() bool {
	if f.State == flowstate.Unconfirmed {
		return f.Peer == 0
	}
	return f.State == flowstate.Established || f.State == flowstate.Closing
}

// isInherited reports whether AddFlow has added a flow, and its sequence number is still unknown.
func isInherited(entry *flowtable.Entry) bool {
	return entry.Flags()&flagSeqJumped != 0 && entry.Seq() == 0
}
