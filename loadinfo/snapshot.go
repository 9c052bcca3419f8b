package loadinfo

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Snapshot returns the state of one service at now, as policies see it: the hosts that
// serve it and are not down, sorted by ID, including this host if it serves it. If nobody
// serves the service, the snapshot has no hosts.
//
// After the first Snapshot of a service, the board records the counters of Live with each
// report.
func (b *Table) Snapshot(service string, now time.Time) *lb.Snapshot {
	b.mu.Lock()
	defer b.mu.Unlock()
	id := HashService(service)
	b.ask(id, service)
	b.self.touch(now)
	s := &lb.Snapshot{Hosts: make([]lb.Host, 0, len(b.order)+1)}
	own, pending := b.self.host(id, now)
	pool := b.pool(id, now)
	for _, rec := range b.order {
		if pending && own.ID < rec.report.ID {
			s.Hosts, pending = append(s.Hosts, own), false
		}
		if said := rec.report.service(id); said != nil {
			if state := b.stateIn(pool, rec, now); state != Down {
				s.Hosts = append(s.Hosts, b.host(rec, said, pool.flags(rec.report.State, state), now))
			}
		}
	}
	if pending {
		s.Hosts = append(s.Hosts, own)
	}
	s.MembersHash = lb.HashMembers(s.Hosts)
	return s
}

// ask records a service's name, and the counters of hosts that have already reported it.
// Nothing can have been handed to them yet, so the counters are the same as when the
// reports came.
func (b *Table) ask(id ServiceID, service string) {
	if _, known := b.services[id]; known {
		return
	}
	b.services[id] = service
	for name, rec := range b.hosts {
		if rec.report.service(id) != nil {
			rec.note(id, b.live(name, service, lb.Gauge{}))
		}
	}
}

func (b *Table) host(rec *record, said *ServiceReport, f lb.Flags, now time.Time) lb.Host {
	c := rec.live[said.ID]
	if !said.Healthy {
		f |= lb.Unhealthy
	}
	return lb.Host{
		ID:           rec.report.ID,
		Weight:       said.Weight,
		Conns:        said.Conns,
		Load:         rec.report.Resources,
		Age:          max(age(rec.heard, now), 1), // 0 would mean that it never gets old
		Live:         c.live,
		LiveAtReport: c.then,
		Uptime:       rec.servingSince(said, now),
		Objects:      rec.held(said.ID),
		Flags:        f,
	}
}

// servingSince returns how long the host has been accepting connections, by its own report.
// If this board lost sight of the host, it is no longer than since the host came back.
func (r *record) servingSince(said *ServiceReport, now time.Time) time.Duration {
	since := said.Uptime
	if since > 0 {
		since += age(r.heard, now)
	}
	if back := max(age(r.since, now), 1); r.back && (since == 0 || back < since) {
		return back
	}
	return since
}

// A Member is what the board knows about one host. It is for programs that connect hosts,
// and for people.
type Member struct {
	// ID is the host's ID.
	ID string
	// Node is the address at which peers reach the host's tunnel.
	Node netip.AddrPort
	// Frontends lists the addresses at which clients dial the host. It belongs to the board:
	// do not change it.
	Frontends []netip.Addr
	// Takeovers lists the silent hosts for which this one answers at their addresses. It
	// belongs to the board: do not change it.
	Takeovers []HostHash
	// State is what the host says about itself or, if it is silent, what the board
	// concludes from that.
	State State
	// Reported is the state that the host last reported. A host that has shut down last
	// reported that it drains.
	Reported State
	// Local is true for this host.
	Local bool
	// Incarnation orders the lives of a host: the latest has the highest number.
	Incarnation uint64
	// Weight is the host's relative capacity; 0 drains it.
	Weight uint16
	// Age is the age of the last report, 0 for this host.
	Age time.Duration
	// OnTimeFor is how long its reports have come without one being half a period late.
	OnTimeFor time.Duration
	// Period is the time between its reports; 0 means this host's own.
	Period time.Duration
	// Resources are the used shares of the host's resources.
	Resources lb.Resources
	// NamedResources lists the resources that an application has named. It belongs to the board: do
	// not change it.
	NamedResources []NamedResource
	// Services lists what the host serves. It belongs to the board: do not change it.
	Services []ServiceReport
}

// Members returns all hosts that the board has not forgotten, sorted by ID, including this
// host and those that are down.
func (b *Table) Members(now time.Time) []Member {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.self.touch(now)
	list := make([]Member, 0, len(b.order)+1)
	pools := b.pools(now)
	for _, rec := range b.order {
		list = append(list, rec.member(b.stateAt(rec, pools, now), now))
	}
	if b.self.set {
		own := record{report: b.self.report(now), heard: now, steady: now}
		m := own.member(own.report.State, now)
		m.Local = true
		at, _ := b.find(m.ID)
		list = slices.Insert(list, at, m)
	}
	return list
}

// Member returns the entry of Members for another host, or the zero Member if the board
// does not know it.
func (b *Table) Member(id string, now time.Time) Member {
	b.mu.Lock()
	defer b.mu.Unlock()
	rec := b.hosts[id]
	if rec == nil {
		return Member{}
	}
	pools := make(map[ServiceID]pool)
	for i := range rec.report.Services {
		service := rec.report.Services[i].ID
		pools[service] = b.pool(service, now)
	}
	return rec.member(b.stateAt(rec, pools, now), now)
}

func (r *record) member(s State, now time.Time) Member {
	said := &r.report
	return Member{
		ID: said.ID, Node: said.Node, Frontends: said.Frontends, State: s, Reported: said.State,
		Incarnation: said.Incarnation, Weight: said.Weight, Age: age(r.heard, now), OnTimeFor: age(r.steady, now), Period: said.Period,
		Resources: said.Resources, NamedResources: said.NamedResources, Services: said.Services, Takeovers: said.Takeovers,
	}
}

// held returns what the host holds of a service, as far as known: nil for everything.
func (r *record) held(id ServiceID) []uint64 {
	switch {
	case r.report.HoldingsVersion == 0:
		return nil
	case r.holds.Version == 0:
		return []uint64{} // nothing, until it has been asked
	}
	return r.holds.Objects[id]
}

// flags converts what a host says about itself, word, and its state into flags for new
// connections.
func (p pool) flags(word, state State) (f lb.Flags) {
	if word == Draining {
		f = lb.Draining
	}
	if word == Joining || state == Joining {
		f |= lb.Unhealthy // it does not serve yet
	}
	if state == Stale && !p.doubt() && !p.empty() {
		f |= lb.Stale
	}
	return f
}

// host returns this host as its own policies see it. Its count is always exact.
func (o *own) host(id ServiceID, now time.Time) (lb.Host, bool) {
	s := o.service(id)
	if s == nil {
		return lb.Host{}, false
	}
	said := s.report(now)
	h := lb.Host{
		ID:      o.ID,
		Weight:  s.weight,
		Load:    o.resources,
		Live:    s.conns,
		Uptime:  said.Uptime,
		Objects: o.holds.Objects[id],
		Flags:   lb.Local | pool{}.flags(o.state, o.state),
	}
	if !s.healthy {
		h.Flags |= lb.Unhealthy
	}
	return h, true
}
