package dpr

import (
	"iter"
	"time"
	"weak"

	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// A flowStore keeps the flows that the engine has decided about. An engine chooses one when it is made: the tableStore
// keeps all flows in the engine's tables, and the offloadStore of offload.go leaves them to a kernel. The methods that
// take a job are called with its shard locked.
type flowStore interface {
	// forwardOffloaded reports whether the flow of a packet without an entry is offloaded, and if so gives the packet
	// its verdict.
	forwardOffloaded(d *decider, p *Packet, j *job) bool
	// bind stores a new flow, sends its packet, and returns who serves it. isRepeated says that the flow was stored
	// already, and that the earlier choice stands. Unless isBound, the packet has no verdict, and is left to this host.
	bind(d *decider, p *Packet, j *job, peer PeerID, isRelayed bool) (serves PeerID, isRepeated, isBound bool)
	// hasReplied reports whether this host has replied to an unbound UDP flow, as it does while the kernel fails open.
	hasReplied(d *decider, j *job) bool
	// serveHere gives the packet of an unbound flow to this host's stack.
	serveHere(d *decider, p *Packet, j *job)
	// add stores a flow for Control.AddFlow. If the flow is known, it asks replaces, and otherwise leaves it as it is.
	add(c *callState, f *FlowRecord, key *flowtable.Key, replaces func(known *FlowRecord) bool) bool
	// tick does the store's part of Engine.Tick.
	tick(now time.Time)

	// These are the methods of an Offload that are called without knowing whether a flow is offloaded.
	Find(f *FlowRecord) bool
	Flows() iter.Seq[FlowRecord]
	Delete(f *FlowRecord)
	Counters(host, service string) *flowcount.Counters
}

// A tableStore has each flow in the flow table, and those that this host serves in the NAT table, too. No flow is
// offloaded.
type tableStore struct{ engine *Engine }

func (tableStore) forwardOffloaded(*decider, *Packet, *job) bool { return false }
func (tableStore) hasReplied(*decider, *job) bool                { return false } // see adoptAnsweredFlow
func (tableStore) Find(*FlowRecord) bool                         { return false }
func (tableStore) Flows() iter.Seq[FlowRecord]                   { return func(func(FlowRecord) bool) {} }
func (tableStore) Delete(*FlowRecord)                            {}

func (s tableStore) bind(d *decider, p *Packet, j *job, peer PeerID, isRelayed bool) (serves PeerID, isRepeated, isBound bool) {
	// While a SYN waited for the engine, the kernel may have served a copy.
	if d.view.peer(peer) == nil || s.engine.hasServedSYN(j) {
		return 0, false, false
	}
	f := newFlow{shard: j.shard, key: j.key, hash: *j.hash, start: initialEntry(j.hdr, peer)}
	if isRelayed {
		f.start.Flags = flagRelayed
	}
	entry := d.insertFlow(&f)
	if entry == nil {
		return 0, false, false
	}
	d.view.countOpen(entry)
	d.sender.sendByEntry(p, j, entry)
	return peer, false, true
}

func (tableStore) serveHere(d *decider, p *Packet, j *job) { d.serveLocally(p, j, nil) }

func (s tableStore) add(c *callState, f *FlowRecord, key *flowtable.Key, replaces func(*FlowRecord) bool) bool {
	e := s.engine
	shard, entry := e.table.Find(key)
	defer shard.Unlock()
	if entry != nil {
		known := FlowRecord{Peer: hostOf(entry), State: stateOf(entry), Idle: e.idleTime(entry, c.millis)}
		if !replaces(&known) {
			return true
		}
		shard.Delete(entry)
	}
	flow := newFlow{shard: shard, key: key, hash: e.table.Hash(key)}
	flow.start = flowtable.Start{Class: flowtable.Class(f.State), Peer: uint32(f.Peer)}
	if f.Proto == TCP {
		flow.start.Flags = flagSeqJumped // the next sequence number is unknown, so only the server can say when the flow ends
	} else if !f.Unreplied {
		flow.start.Flags = flagAnsweredEarlier
	}
	inner := f.FlowKey
	if f.Inner.Client.IsValid() && f.Inner != inner {
		inner = f.Inner
		flow.start.Flags |= flagTranslated
	}
	if f.Relayed {
		flow.start.Flags |= flagRelayed
	}
	if f.Peer == 0 && !c.reserveTuple(&flow, f.Proto, inner) {
		return false
	}
	entry = c.insertFlow(&flow)
	if entry == nil {
		return false
	}
	isOpenConnection := f.Proto == TCP && f.State != flowstate.Closing
	if f.Peer != 0 || isOpenConnection { // a UDP flow that is served here may be a mere query
		c.view.countOpen(entry)
	}
	if f.Proto == UDP {
		udpFlow{entry}.recordRequest(c.millis)
	}
	return true
}

func (s tableStore) tick(now time.Time) {
	s.engine.nat.Expire(s.engine.millis(now), maxExpire)
	s.engine.queryLocalSockets(now)
}

// Counters returns counters that last as long as a view or a gauge refers to them. The caller holds the engine's lock.
func (s tableStore) Counters(host, service string) *flowcount.Counters {
	key := hostService{host, service}
	c := s.engine.ownCounters[key].Value()
	if c == nil {
		c = new(flowcount.Counters)
		s.engine.ownCounters[key] = weak.Make(c)
	}
	return c
}

// A binding says who serves a flow, wherever that is stored.
type binding struct {
	FlowRecord
	entry *flowtable.Entry // nil if the flow is offloaded or unknown
}

// findBinding returns the binding of a client's packet, whose entry may be nil. Unknown flows are this host's, and
// closed. The result is valid until the next call.
func (d *decider) findBinding(j *job, entry *flowtable.Entry) *binding {
	b := &d.lastBinding
	b.FlowRecord, b.entry = flowRecordOf(j), entry
	var isOffloaded bool
	j.await(func() { isOffloaded = d.engine.store.Find(&b.FlowRecord) })
	switch {
	case isOffloaded:
		b.entry = nil
	case entry != nil:
		b.Peer, b.State, b.ISN = hostOf(entry), stateOf(entry), tcpFlow{entry}.clientISN()
		b.Relayed = entry.Flags()&flagRelayed != 0
	default:
		b.Peer, b.State = 0, flowstate.Closed
	}
	return b
}

// flowRecordOf describes a packet's flow for the Offload.
func flowRecordOf(j *job) FlowRecord {
	h := j.hdr
	return FlowRecord{Service: j.service.Name, Proto: Proto(h.Proto), FlowKey: FlowKey{Client: h.Source(), Frontend: h.Destination()}, ISN: h.Seq, Path: flowcount.PathIndex(j.key.Addr)}
}

// unbindFlow forgets a flow.
func (d *decider) unbindFlow(j *job, b *binding) {
	if b.entry != nil {
		d.view.countClosed(b.entry)
		j.shard.Delete(b.entry)
	} else if b.Peer != 0 || b.Relayed {
		j.await(func() { d.engine.store.Delete(&b.FlowRecord) })
	}
}

// sendByBinding sends a packet where its flow is bound.
func (d *decider) sendByBinding(p *Packet, j *job, b *binding) {
	if b.entry != nil {
		d.sender.sendByEntry(p, j, b.entry)
	} else {
		j.route.relayed = b.Relayed
		d.sender.sendToHost(p, j, b.Peer)
	}
}

// setRelayed makes a flow's packets take the tunnel, and its replies pass this host.
func (d *decider) setRelayed(j *job, b *binding) {
	if to := d.view.peer(b.Peer); b.Relayed || to == nil || to.noRelay {
		return
	}
	d.count[flowsRelayed]++
	if b.entry != nil {
		b.entry.SetFlags(flagRelayed)
	} else {
		j.await(func() { d.engine.cfg.Offload.SetRelayed(&b.FlowRecord) })
	}
}
