package dpr

import (
	"iter"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A templateTable has the persistence templates of all services: for this host's frontends, and copies of those that
// peers have sent.
//
// Each entry is a template, whose key has no ports.
type templateTable struct {
	table  atomic.Pointer[flowtable.Table] // nil until a service is persistent
	fullAt atomic.Int64                    // when a client last found no room, since the engine's epoch; 0 for never
}

// recordsPerFlow is how many templates, and how many QUIC IDs, have room for each of Config.MaxFlows. Both outlast their
// flows, and unused room costs next to nothing.
const recordsPerFlow = 2

// createOnce makes the table of templates or of QUIC IDs, unless it exists. The caller holds the engine's lock.
func createOnce(t *atomic.Pointer[flowtable.Table], maxFlows int) error {
	if t.Load() != nil {
		return nil
	}
	size := min(maxFlows, flowtable.MaxFlows/recordsPerFlow) * recordsPerFlow
	table, err := flowtable.New(flowtable.Config{MaxFlows: size, Sparse: true})
	t.Store(table)
	return err
}

func (t *templateTable) all() iter.Seq[flowtable.Entry] {
	if table := t.table.Load(); table != nil {
		return table.All()
	}
	return func(func(flowtable.Entry) bool) {}
}

// A templateSlot is the place of one client's template, which is locked.
type templateSlot struct {
	*flowtable.Shard
	template // its entry is nil if there is none
	key      flowtable.Key
	hash     uint64
}

// nat64Prefixes are the well-known prefixes into which translators put IPv4 clients (RFC 6052, RFC 8215).
var nat64Prefixes = [...]netip.Prefix{netip.MustParsePrefix("64:ff9b::/96"), netip.MustParsePrefix("64:ff9b:1::/48")}

// templateKey returns the key of the template of a flow's client. An IPv6 client is known by its /64, in which it keeps
// taking new temporary addresses (RFC 8981). But the frontend's own /64 and those of translators have many clients.
func (v *view) templateKey(flow *flowtable.Key) flowtable.Key {
	key := *flow
	key.ClientPort = 0
	key.Port = 0
	if twin := v.states[key.Service].currentBalancer().twin; twin != nil {
		key.Service = twin.index
	}

	client := addrOf(key.Client)
	isNeighbour := subnet.Of(client) == subnet.Of(v.addrs[key.Addr])
	isTranslated := slices.ContainsFunc(nat64Prefixes[:], func(p netip.Prefix) bool { return p.Contains(client) })
	if client.Is6() && !isNeighbour && !isTranslated {
		key.Client[1] = 0
	}
	return key
}

// lock returns the slot for a result of templateKey. Its service must be persistent, or have been.
func (t *templateTable) lock(key flowtable.Key) templateSlot {
	s := templateSlot{key: key}
	table := t.table.Load()
	s.hash = table.Hash(&s.key)
	s.Shard, s.entry = table.FindHinted(&s.key, s.hash, flowtable.NoHint)
	return s
}

// bind makes or replaces the template, and reports whether there was room.
func (s *templateSlot) bind(host, used uint32, isProvisional bool) bool {
	if s.entry == nil {
		s.entry = s.Insert(&s.key, s.hash, used, &flowtable.Start{})
		if s.entry == nil {
			return false
		}
	}
	s.move(host, used)
	s.propose(host)
	s.entry.ClearFlags(flagProvisional)
	if isProvisional {
		s.entry.SetFlags(flagProvisional)
	}
	return true
}

// renew records a use of the template. One that is used after the sync is no longer provisional: the client has its
// session by then, and an outdated copy must not take that away.
func (s *templateSlot) renew(used uint32, b *balancer) {
	s.touch(used)
	if !b.TemplatesUnsynced {
		s.entry.ClearFlags(flagProvisional)
	}
}

// wasFull reports whether a client that had no room may still count on persistence.
func (t *templateTable) wasFull(persistence, now time.Duration) bool {
	at := time.Duration(t.fullAt.Load())
	return at != 0 && now-at < 2*persistence // the end of its last flow is noticed late
}

func (t *templateTable) markFull(now time.Duration) { t.fullAt.Store(max(int64(now), 1)) }

// lockTemplate returns the template of a flow's client, and the hash of a host. If either is missing, the slot has no
// entry. Otherwise the caller must unlock it.
func (pl placer) lockTemplate(j *job, peer PeerID) (slot templateSlot, hash uint32) {
	host := pl.findCandidate(peer)
	if host == nil || !pl.balancer.isPersistent() {
		return slot, 0
	}
	slot = pl.engine.templates.lock(pl.view.templateKey(j.key))
	if slot.entry == nil {
		slot.Unlock()
	}
	return slot, host.Hash
}

// proposeHost proposes a host for a flow's client, and reports whether the client is bound to another.
func (pl placer) proposeHost(j *job, peer PeerID) (isAnother bool) {
	slot, hash := pl.lockTemplate(j, peer)
	if slot.entry == nil {
		return false
	}
	defer slot.Unlock()
	slot.propose(hash)
	return slot.host() != hash
}

// moveClient binds a flow's client to a host.
func (pl placer) moveClient(j *job, peer PeerID) {
	if slot, hash := pl.lockTemplate(j, peer); slot.entry != nil {
		slot.move(hash, pl.millis)
		slot.Unlock()
	}
}

// findPersistentFlow returns the template's key and the balancer of a flow, if it was dialled here and its service is
// persistent.
func (v *view) findPersistentFlow(proto Proto, tuple FlowKey) (key flowtable.Key, r *balancer, found bool) {
	key, s := v.keyOf(proto, tuple)
	if s == nil || v.foreign[key.Addr] {
		return key, r, false
	}
	r = s.activeBalancer()
	return v.templateKey(&key), r, r.isPersistent()
}

// FindTemplate returns the host that the client of a flow is bound to, if the flow was dialled here.
func (e control) FindTemplate(proto Proto, tuple FlowKey) (host choice.Candidate, found bool) {
	key, r, found := e.view.Load().findPersistentFlow(proto, tuple)
	if !found {
		return host, false
	}
	slot := e.templates.lock(key)
	defer slot.Unlock()
	if slot.entry != nil {
		if h := r.findHash(slot.host()); h != nil {
			return *h, true
		}
	}
	return host, false
}

// RenewTemplate says that a flow is open; host serves it, or this one if that is empty. A client without
// a template is bound to that host: the flow is older than this engine, or the kernel has served it without the engine.
func (e control) RenewTemplate(proto Proto, tuple FlowKey, host string, now time.Time) {
	key, r, found := e.view.Load().findPersistentFlow(proto, tuple)
	if !found {
		return
	}
	slot := e.templates.lock(key)
	defer slot.Unlock()
	used := e.millis(now)
	if r.TemplatesUnsynced {
		// The client may have moved since this flow began, and peers may have copies from before and after that. The
		// later one must win, so the template is only kept from expiring.
		used = e.millis(now.Add(-r.Persistence / 2))
	}
	if slot.entry != nil {
		if int32(used-slot.lastUse()) > 0 {
			slot.renew(used, r)
		}
	} else if h := r.findID(host); h != nil && !slot.bind(h.Hash, used, r.TemplatesUnsynced) {
		e.templates.markFull(e.clock(now))
	}
}

// MergeTemplate adds a template that another host has sent, if its service is persistent here, its
// frontend is known, it is not long overdue and there is room. Of two for one client, a provisional one gives way, and
// otherwise the one that was used earlier.
func (e control) MergeTemplate(t *choice.Template, now time.Time) {
	v := e.view.Load()
	i := slices.IndexFunc(v.services, func(s *service) bool { return s != nil && s.Name == t.Service })
	if i < 0 || t.Idle < 0 || t.Idle > 2*v.services[i].currentBalancer().Persistence {
		return
	}
	s := v.services[i]
	for s.Removed && s.next != nil {
		s = s.next
	}
	tuple := FlowKey{Client: netip.AddrPortFrom(t.Client, 0), Frontend: netip.AddrPortFrom(t.Frontend, s.Port)}
	key, dialled := v.keyOf(s.Proto, tuple)
	if dialled == nil || dialled.index != s.index || !s.activeBalancer().isPersistent() {
		return
	}
	slot := e.templates.lock(v.templateKey(&key))
	used := e.millis(now.Add(-t.Idle))
	defer slot.Unlock()
	if slot.entry == nil {
		slot.bind(t.Host, used, t.Provisional)
		return
	}
	isProvisional := slot.isProvisional()
	isNewer := int32(used-slot.lastUse()) > 0
	if !isNewer {
		used = slot.lastUse()
	}
	switch {
	case slot.host() == t.Host:
		proposed := slot.proposedHost() // the client may be using that host
		slot.bind(t.Host, used, isProvisional && t.Provisional)
		slot.propose(proposed)
	case isProvisional && !t.Provisional, isProvisional == t.Provisional && isNewer:
		slot.bind(t.Host, used, t.Provisional)
	}
}

// Templates iterates over the templates of all services, in no order. No lock is held meanwhile.
func (e control) Templates(now time.Time) iter.Seq[choice.Template] {
	return func(yield func(choice.Template) bool) {
		for entry := range e.templates.all() {
			v := e.view.Load() // the entry's address may be new
			s := v.services[entry.Key.Service]
			if s == nil {
				continue
			}
			t := template{&entry}
			described := choice.Template{
				Service:     s.Name,
				Client:      addrOf(entry.Key.Client),
				Frontend:    v.frontendOf(&entry.Key).Addr(),
				Host:        t.host(),
				Idle:        t.idleTime(e.millis(now)),
				Provisional: t.isProvisional(),
			}
			if !yield(described) {
				return
			}
		}
	}
}

// ExpireTemplates removes the templates that had been idle for their service's persistence at a time.
// All flows that were open then must have been passed to RenewTemplate.
func (e control) ExpireTemplates(at time.Time) {
	isOver := func(entry *flowtable.Entry) bool {
		r := e.view.Load().states[entry.Key.Service].currentBalancer()
		return !r.isPersistent() || template{entry}.idleTime(e.millis(at)) >= r.Persistence
	}
	for entry := range e.templates.all() {
		if isOver(&entry) {
			slot := e.templates.lock(entry.Key)
			if slot.entry != nil && isOver(slot.entry) {
				slot.Delete(slot.entry)
			}
			slot.Unlock()
		}
	}
}
