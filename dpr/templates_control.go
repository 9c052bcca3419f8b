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

// This file has what the node does with the templates. It renews them, copies them between the hosts, and shows them.

// findBinder returns a service that binds clients by its name, or nil.
func (v *view) findBinder(name string) *service {
	for _, s := range v.services {
		if s != nil && s.Name == name && s.currentBalancer().bindsClients() {
			return s
		}
	}
	return nil
}

// ProveClient says that a client has completed a handshake with this host's server. The engine needs to be told only of
// the flows of an Offload.
func (e control) ProveClient(service string, client netip.Addr, now time.Time) {
	v := e.view.Load()
	if s := v.findBinder(service); s != nil {
		e.proveClient(v, &flowtable.Key{Client: wordsOf(client), Service: s.index}, e.clock(now))
	}
}

// RenewTemplate says that a flow exists. It renews the client's template, or else binds the client to the flow's host.
// Such a flow is older than the template, or the kernel has served it without the engine.
func (e control) RenewTemplate(f *FlowInfo, now time.Time) {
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
	if isOtherHostsClient || v.meansOwner(b, key.Client) || f.Idle >= b.BindingTime() {
		return
	}
	slot := e.lockTemplate(v, v.templateKey(&key), e.clock(now))
	defer slot.Unlock()
	if slot.isProven() {
		slot.renew(slot.now - f.Idle)
	} else if host := b.findID(f.Peer); host.KeepsClients() && slot.admitsUDPClient(s) && slot.add() {
		slot.bind(host.Hash)
	}
}

// MergeTemplates takes in templates of a persistent service, from a peer or from a file. It leaves out those whose time
// is over, and those for which there is no room.
func (e control) MergeTemplates(service string, templates iter.Seq[choice.Template], now time.Time) {
	v := e.view.Load()
	s := v.findBinder(service)
	if s == nil || s.currentBalancer().twin != nil {
		return
	}
	bindingTime := s.currentBalancer().BindingTime()
	for t := range templates {
		if t.Idle >= bindingTime {
			continue
		}
		t.Idle = max(t.Idle, -choice.RenewalLead(bindingTime))
		slot := e.lockTemplate(v, flowtable.Key{Client: wordsOf(t.Client), Service: s.index}, e.clock(now))
		if hasRoom := slot.merge(&t); !hasRoom {
			s.markFull(slot.now)
		}
		slot.Unlock()
	}
}

// Templates iterates over the proven templates with the names of their services, in no order. No lock is held meanwhile.
func (e control) Templates(now time.Time) iter.Seq2[string, choice.Template] {
	return e.describeTemplates(e.templates.all(), now)
}

// TemplatePage is Templates for a part of the table, which has at most limit templates. The first page is at 0, and next
// says where the following one is. After the last page, next is 0.
func (e control) TemplatePage(at uint64, limit int, now time.Time) (page iter.Seq2[string, choice.Template], next uint64) {
	var entries []flowtable.Entry
	if table := e.templates.table.Load(); table != nil {
		entries, next = table.Page(at, limit)
	}
	return e.describeTemplates(slices.Values(entries), now), next
}

// NextTemplateRound begins a round of news, and returns its number. The first is 1.
func (e control) NextTemplateRound() uint32 { return e.templates.round.Add(1) }

// TemplateNews is Templates for those that this host has made, moved or renewed since a round began. Its cost does not
// depend on the number of other templates.
func (e control) TemplateNews(round uint32, now time.Time) iter.Seq2[string, choice.Template] {
	var entries []flowtable.Entry
	if table := e.templates.table.Load(); table != nil {
		entries = table.TouchedSince(classNews, round)
	}
	return e.describeTemplates(slices.Values(entries), now)
}

func (e *Engine) describeTemplates(entries iter.Seq[flowtable.Entry], at time.Time) iter.Seq2[string, choice.Template] {
	return func(yield func(string, choice.Template) bool) {
		now := e.clock(at)
		var entry flowtable.Entry // outside of the loop, so that it is allocated once
		for entry = range entries {
			s := e.view.Load().services[entry.Key.Service] // the entry's service may be new
			t := template{&entry}
			if s == nil || !t.isProven() || t.isOver(s.currentBalancer(), now) {
				continue
			}
			if !yield(s.Name, t.describe(now)) {
				return
			}
		}
	}
}

// ExpireTemplates frees the room of the templates whose time is over. They have had no effect since then. It also fits the
// other templates to a persistence that has become shorter.
func (e control) ExpireTemplates(at time.Time) {
	now := e.clock(at)
	var entry flowtable.Entry // outside of the loop, so that it is allocated once
	for entry = range e.templates.all() {
		v := e.view.Load()
		t := template{&entry}
		b := v.balancerOf(entry.Key.Service)
		if t.isOver(b, now) || t.isTooFarAhead(b, now) {
			slot := e.lockTemplate(v, entry.Key, now) // which does the work
			slot.Unlock()
		}
	}
}

// FindTemplate returns the host that the client of a flow is bound to.
func (e control) FindTemplate(proto Proto, tuple FlowKey, now time.Time) (host choice.Candidate, found bool) {
	v := e.view.Load()
	key, s := v.keyOf(proto, tuple)
	if s == nil || !s.activeBalancer().bindsClients() {
		return host, false
	}
	slot := e.lockTemplate(v, v.templateKey(&key), e.clock(now))
	defer slot.Unlock()
	if slot.entry == nil {
		return host, false
	}
	if h := s.currentBalancer().findHash(slot.host()); h != nil {
		return *h, true
	}
	return host, false
}

// HasTemplates reports whether any client is bound. It may take a while to notice that the last one no longer is.
func (e control) HasTemplates() bool {
	table := e.templates.table.Load()
	return table != nil && table.Len() > 0
}
