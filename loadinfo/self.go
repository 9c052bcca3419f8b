package loadinfo

import (
	"fmt"
	"math"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// defaultWeight is the weight of a host that sets none. With a hundred, another host can be
// set to be a little smaller.
const defaultWeight = 100

// Self describes this host. The slices are copied.
type Self struct {
	// Cluster is the name of the host's cluster, which may be empty. The board refuses reports of hosts
	// with another one. It is no secret. Do not change it once a Transport has been made.
	Cluster string
	// ID identifies the host among its peers and across restarts. Required.
	ID string
	// Incarnation orders the lives of the host; it must rise with each restart. 0 means
	// the wall clock in nanoseconds at the first SetSelf with this ID.
	Incarnation uint64
	// Node is the address at which peers reach this host's tunnel.
	Node netip.AddrPort
	// Frontends lists the addresses at which clients dial this host.
	Frontends []netip.Addr
	// Weight is the host's capacity relative to its peers, up to 65535. Nil means 100.
	// With 0 the host gets no new connections for any service.
	Weight *int
	// State is Up, Joining or Draining.
	State State
	// Services lists what this host serves; a host that only routes has none.
	Services []LocalService
}

// An LocalService is a service that this host serves.
type LocalService struct {
	// Name is the service's name, the same on all hosts.
	Name string
	// Conns is the number of established connections of the service that this host serves.
	// It is reported to peers, and is what policies see for this host. Give lb.GaugeOf a counter
	// of your own, or what dpr.Engine.Live returns for this host. The zero Gauge reports 0.
	Conns lb.Gauge
	// Weight is the host's capacity for this service, up to 65535. Nil means the host's
	// Weight, and 0 no new connections.
	Weight *int
	// Unhealthy means that the server does not answer yet.
	Unhealthy bool
	// Slow means that its check times out; see ServiceReport.
	Slow bool
	// Full means that peers must redirect no more flows to this host.
	Full bool
	// Frontends are the service's addresses; see ServiceReport.
	Frontends []netip.Addr
}

// SetSelf sets who this host is and what it serves, and replaces the settings of an earlier
// call. An error names the field, and leaves the board unchanged.
func (b *Table) SetSelf(s Self) error {
	next, err := s.build()
	if err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	next.seq = b.self.seq
	if s.Incarnation == 0 && b.self.ID == s.ID {
		next.Incarnation = b.self.Incarnation // a new description does not begin a new life
	}
	if b.self.set {
		next.resources, next.named, next.sampled = b.self.resources, b.self.named, b.self.sampled
		next.takeovers, next.holds = b.self.takeovers, b.self.holds
	}
	for i, svc := range next.services {
		b.ask(svc.id, svc.name)
		if was := b.self.service(svc.id); was != nil {
			next.services[i].since, next.services[i].conduct = was.since, was.conduct
		}
	}
	b.self = next
	if b.hosts[s.ID] != nil { // a former life of this host
		b.forget(s.ID)
	}
	b.notify()
	return nil
}

func (s Self) build() (own, error) {
	o := own{set: true, cluster: HashCluster(s.Cluster), ID: s.ID, Incarnation: s.Incarnation, Node: s.Node, state: s.State, resources: UnknownResources}
	o.dialled = slices.Clone(s.Frontends)
	if o.Incarnation == 0 {
		o.Incarnation = uint64(time.Now().UnixNano())
	}
	var err error
	if o.weight, err = weight(s.Weight, defaultWeight); err != nil {
		return own{}, fmt.Errorf("loadinfo: Self.Weight: %w", err)
	}
	for _, svc := range s.Services {
		built, err := svc.build(o.weight)
		if err != nil {
			return own{}, err
		}
		if twin := o.service(built.id); twin != nil {
			return own{}, fmt.Errorf("loadinfo: services %q and %q have the same hash: rename one",
				twin.name, svc.Name)
		}
		o.services = append(o.services, built)
	}
	r := o.report(time.Time{})
	return o, r.validate()
}

func (s LocalService) build(host uint16) (ownService, error) {
	o := ownService{
		name: s.Name, id: HashService(s.Name), conns: s.Conns, healthy: !s.Unhealthy,
		slow: s.Slow, full: s.Full, frontends: slices.Clone(s.Frontends),
	}
	if s.Name == "" {
		return o, fmt.Errorf("loadinfo: Self.Services: a service without a name")
	}
	var err error
	if o.weight, err = weight(s.Weight, host); err != nil {
		return o, fmt.Errorf("loadinfo: weight of service %q: %w", s.Name, err)
	}
	if host == 0 {
		o.weight = 0 // applies to all services
	}
	return o, nil
}

func weight(w *int, def uint16) (uint16, error) {
	switch {
	case w == nil:
		return def, nil
	case *w < 0 || *w > math.MaxUint16:
		return 0, fmt.Errorf("%d is outside 0 to %d", *w, math.MaxUint16)
	}
	return uint16(*w), nil
}

// SetState sets whether this host accepts connections: Up, Joining or Draining. Any other
// state counts as Draining. Like the other setters, it has no effect before SetSelf.
func (b *Table) SetState(s State) {
	b.change(true, func(o *own) { o.state = min(s, Draining) })
	b.hurry()
}

// SetTakeovers sets the silent hosts for which this one answers at their addresses. Only
// the first maxTakeovers are reported.
func (b *Table) SetTakeovers(hosts []string) {
	var list []HostHash
	for _, id := range hosts[:min(len(hosts), maxTakeovers)] {
		list = append(list, HashHost(id))
	}
	b.change(true, func(o *own) { o.takeovers = list })
}

// SetHealthy sets whether the server of a service answers.
func (b *Table) SetHealthy(service string, healthy bool) { b.SetHealth(service, healthy, false) }

// SetHealth is SetHealthy, and also sets whether the server's check times out; see ServiceReport.Slow.
func (b *Table) SetHealth(service string, healthy, slow bool) {
	b.change(true, func(o *own) {
		if s := o.service(HashService(service)); s != nil {
			s.healthy, s.slow = healthy, slow
		}
	})
	b.hurry()
}

// SetConnStats sets what this host sees of a service's server. It stays until the service is removed.
func (b *Table) SetConnStats(service string, c ConnStats) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.self.service(HashService(service))
	if s == nil {
		return
	}
	if s.conduct.Ejection != c.Ejection {
		b.hurry()
	}
	s.conduct = c
}

// hurry makes Announce look for a change now. Peers' clients are refused until they know of it.
func (b *Table) hurry() {
	select {
	case b.urgent <- struct{}{}:
	default:
	}
}

// SetResources sets how much of this host's resources is in use.
func (b *Table) SetResources(r lb.Resources) {
	b.change(false, func(o *own) { o.resources = r })
}

// SetNamedResources sets how much of this host's named resources is in use. Their Age is the age of
// the samples at now. An error names the resource, and leaves the earlier values.
func (b *Table) SetNamedResources(list []NamedResource, now time.Time) error {
	if len(list) > MaxNamedResources {
		return fmt.Errorf("loadinfo: %d resources by name, at most %d fit in a report", len(list), MaxNamedResources)
	}
	if err := validNamed(list); err != nil {
		return err
	}
	b.change(false, func(o *own) { o.named, o.sampled = slices.Clone(list), now })
	return nil
}

func (b *Table) change(isMajor bool, f func(*own)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.self.set {
		f(&b.self)
		b.notifyOf(isMajor)
	}
}

// Report returns this host's report at now, to be sent. Each has the next sequence number.
// ok is false before SetSelf.
func (b *Table) Report(now time.Time) (r Report, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.self.set {
		return Report{}, false
	}
	b.self.seq++
	b.self.touch(now)
	return b.self.report(now), true
}

// draft is Report without a new sequence number, for comparison with the last report.
func (b *Table) draft() Report {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.self.report(time.Time{})
}
