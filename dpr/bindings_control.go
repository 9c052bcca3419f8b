package dpr

import (
	"iter"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// This file has what the node does with the bindings. It renews them, copies them between the hosts, and shows them.

// findPersistentService returns a service that binds clients by its name, or nil.
func (v *view) findPersistentService(name string) *service {
	for _, s := range v.services {
		if s != nil && s.Name == name && s.currentBalancer().bindsClients() {
			return s
		}
	}
	return nil
}

// ProveClient records that a client has completed a handshake with this host's server. That renews the client's binding, or
// else binds the client to this host. It is needed only for the flows of an Offload, since the engine sees the others
// itself.
func (e control) ProveClient(service string, client netip.Addr, now time.Time) {
	v := e.view.Load()
	if s := v.findPersistentService(service); s != nil {
		e.proveClient(v, &flowtable.Key{Client: wordsOf(client), Service: s.index}, e.clock(now))
	}
}

// RenewBinding is called for each flow that still exists. It renews the binding of the flow's client or, if there is none,
// binds the client to the flow's host. A flow can lack a binding if it began before the service bound clients, or if the
// kernel has served it without the engine.
func (e control) RenewBinding(f *FlowInfo, now time.Time) {
	v := e.view.Load()
	key, s := v.keyOf(f.Proto, f.FlowKey)
	if s == nil || f.PeerGone || !s.activeBalancer().bindsClients() {
		return
	}
	if f.Proto == TCP {
		// Only the serving host knows that a connection is real.
		if f.Peer == "" && f.State == flowstate.Established {
			e.proveClient(v, &key, e.clock(now))
		}
		return
	}

	b := s.currentBalancer()
	isOtherHostsClient := v.foreign[key.Addr] && !b.isPersistent()
	if isOtherHostsClient || v.isDirectClient(b, key.Client) || f.Idle >= b.BindingTime() {
		return
	}
	slot := e.lockBinding(v, v.bindingKey(&key), e.clock(now))
	defer slot.Unlock()
	if slot.isProven() {
		slot.renew(slot.now - f.Idle)
	} else if host := b.findID(f.Peer); host.KeepsClients() && slot.admitsUDPClient(s) && slot.add() {
		slot.bind(host.Hash)
	}
}

// MergeBindings takes in bindings of a persistent service, from a peer or from a file. It leaves out those whose time
// is over, and those for which there is no room.
func (e control) MergeBindings(service string, bindings iter.Seq[choice.Binding], now time.Time) {
	v := e.view.Load()
	s := v.findPersistentService(service)
	if s == nil || s.currentBalancer().twin != nil {
		return
	}
	bindingTime := s.currentBalancer().BindingTime()
	for t := range bindings {
		if t.Idle >= bindingTime {
			continue
		}
		t.Idle = max(t.Idle, -choice.RenewalLead(bindingTime))
		slot := e.lockBinding(v, flowtable.Key{Client: wordsOf(t.Client), Service: s.index}, e.clock(now))
		if hasRoom := slot.merge(&t); !hasRoom {
			s.markFull(slot.now)
		}
		slot.Unlock()
	}
}

// Bindings iterates over the proven bindings with the names of their services, in no order. No lock is held meanwhile.
func (e control) Bindings(now time.Time) iter.Seq2[string, choice.Binding] {
	return e.describeBindings(e.bindings.all(), now)
}

// BindingPage is Bindings for a part of the table, which has at most limit bindings. The first page is at 0, and next
// says where the following one is. After the last page, next is 0.
func (e control) BindingPage(at uint64, limit int, now time.Time) (page iter.Seq2[string, choice.Binding], next uint64) {
	var entries []flowtable.Entry
	if table := e.bindings.table.Load(); table != nil {
		entries, next = table.Page(at, limit)
	}
	return e.describeBindings(slices.Values(entries), now), next
}

// NextBindingRound advances the counter that dates the changes of bindings, and returns its new value, which is 1 at first.
// BindingUpdates takes such a value, and returns the changes that were made since.
func (e control) NextBindingRound() uint32 { return e.bindings.round.Add(1) }

// BindingUpdates is Bindings for those that this host has made, moved or renewed since a round began. Its cost does not
// depend on the number of other bindings.
func (e control) BindingUpdates(round uint32, now time.Time) iter.Seq2[string, choice.Binding] {
	var entries []flowtable.Entry
	if table := e.bindings.table.Load(); table != nil {
		entries = table.TouchedSince(classChanged, round)
	}
	return e.describeBindings(slices.Values(entries), now)
}

func (e *Engine) describeBindings(entries iter.Seq[flowtable.Entry], at time.Time) iter.Seq2[string, choice.Binding] {
	return func(yield func(string, choice.Binding) bool) {
		now := e.clock(at)
		var entry flowtable.Entry // outside of the loop, so that it is allocated once
		for entry = range entries {
			s := e.view.Load().services[entry.Key.Service] // the entry's service may be new
			t := binding{&entry}
			if s == nil || !t.isProven() || t.isOver(s.currentBalancer(), now) {
				continue
			}
			if !yield(s.Name, t.describe(now)) {
				return
			}
		}
	}
}

// ExpireBindings frees the room of the bindings whose time is over. They have had no effect since then. It also fits the
// other bindings to a persistence that has become shorter.
func (e control) ExpireBindings(at time.Time) {
	now := e.clock(at)
	var entry flowtable.Entry // outside of the loop, so that it is allocated once
	for entry = range e.bindings.all() {
		v := e.view.Load()
		t := binding{&entry}
		b := v.balancerOf(entry.Key.Service)
		if t.isOver(b, now) || t.isTooFarAhead(b, now) {
			slot := e.lockBinding(v, entry.Key, now) // which does the work
			slot.Unlock()
		}
	}
}

// FindBinding returns the host that the client of a flow is bound to. If that binding has expired, FindBinding deletes it
// and finds nothing.
func (e control) FindBinding(proto Proto, tuple FlowKey, now time.Time) (host choice.Candidate, found bool) {
	v := e.view.Load()
	key, s := v.keyOf(proto, tuple)
	if s == nil || !s.activeBalancer().bindsClients() {
		return host, false
	}
	slot := e.lockBinding(v, v.bindingKey(&key), e.clock(now))
	defer slot.Unlock()
	if slot.entry == nil {
		return host, false
	}
	if h := s.currentBalancer().findHash(slot.host()); h != nil {
		return *h, true
	}
	return host, false
}

// HasBindings reports whether any client is bound. It may take a while to notice that the last one no longer is.
func (e control) HasBindings() bool {
	table := e.bindings.table.Load()
	return table != nil && table.Len() > 0
}
