package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A healthMonitor knows which servers are healthy: this host's own, and NAT backends.
type healthMonitor struct {
	network network.Stack
	engine  *dpr.Engine
	table   *loadinfo.Table
	current *atomic.Pointer[setup]
	log     *slog.Logger
	changed chan struct{} // tells run to reread the configuration

	// Anybody may read results. Only the holder of mu, which is the node's, replaces them.
	results atomic.Pointer[healthResults]
	mu      *sync.Mutex
}

// healthResults are what the checks have found. They are immutable.
type healthResults struct {
	unhealthy map[string]bool // by service
	slow      map[string]bool // by service; see loadinfo.ServiceReport.Slow
	closed    map[string]bool // the services for which a Member has no socket
	// endpoints holds the checks of NAT backends, by name.
	endpoints map[string]endpointHealth
}

// endpointHealth is the state of one endpoint of a NAT backend.
type endpointHealth struct {
	check eligibility.Check
	since time.Time // when it became healthy; zero if it is not
}

func newMonitor(n *Node) *healthMonitor {
	m := &healthMonitor{
		network: n.host.Network, engine: n.engine, table: n.table, current: &n.current, log: n.cfg.Logger,
		changed: make(chan struct{}, 1), mu: &n.mu,
	}
	m.results.Store(&healthResults{map[string]bool{}, map[string]bool{}, map[string]bool{}, map[string]endpointHealth{}})
	return m
}

// publish replaces the results with an edited copy. The caller holds mu.
func (m *healthMonitor) publish(edit func(*healthResults)) {
	was := m.results.Load()
	next := &healthResults{maps.Clone(was.unhealthy), maps.Clone(was.slow), maps.Clone(was.closed), maps.Clone(was.endpoints)}
	edit(next)
	m.results.Store(next)
}

// run keeps connections away from unhealthy servers. It checks NAT backends, and this host's own servers, whose
// health is reported to the peers.
func (m *healthMonitor) run(ctx context.Context) error {
	own, backends := health.Checker{Report: m.setOwnHealth, Logger: m.log}, health.Checker{Report: m.setBackendHealth, Logger: m.log}
	for ctx.Err() == nil {
		setup := m.current.Load()
		own.Services, backends.Services = m.ownTargets(setup.Services), nil
		for i := range setup.NATBackends {
			backends.Services = append(backends.Services, setup.NATBackends[i].healthTargets(setup.Services)...)
		}
		m.retainEndpoints(backends.Services)
		working, stop := context.WithCancel(ctx)
		ended := make(chan error, 2)
		go func() { ended <- own.Run(working) }()
		go func() { ended <- backends.Run(working) }()
		select {
		case <-ctx.Done():
		case <-m.changed:
		}
		stop()
		if err := errors.Join(<-ended, <-ended); err != nil {
			return err
		}
	}
	return nil
}

// newCheck returns the health check that Service.Check provides for a server, or nil.
func (s *Service) newCheck(at netip.AddrPort) health.Check {
	if s.Check == nil {
		return nil
	}
	return s.Check(at)
}

// ownTargets returns the checks of this host's own servers, named after their services. A server that
// cannot be checked is assumed to be healthy.
func (m *healthMonitor) ownTargets(services []Service) (list []health.Target) {
	for i := range services {
		s := &services[i]
		if m.isClosed(s.Name) {
			continue
		}
		if check := s.newCheck(netip.AddrPortFrom(s.Addrs[0], s.Port)); check != nil {
			list = append(list, health.Target{Name: s.Name, Check: check, Schedule: s.CheckSchedule})
		} else if m.canSeeListeners(s.Proto) {
			schedule := s.CheckSchedule
			schedule.Fall, schedule.Rise = max(schedule.Fall, 1), max(schedule.Rise, 1) // the kernel is reliable, so once is enough
			list = append(list, health.Target{Name: s.Name, Check: func(context.Context) error { return m.checkListening(s) }, Schedule: schedule})
		} else {
			m.setOwnHealth(s.Name, true, false) // it may have had a check before
		}
	}
	return list
}

// canSeeListeners reports whether the kernel can tell if a server is listening.
func (m *healthMonitor) canSeeListeners(proto dpr.Proto) bool {
	_, err := m.network.HasListener(proto, netip.IPv6Unspecified(), 1)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		m.log.Warn("cannot see whether servers are listening: those without a check are assumed to be healthy", "protocol", proto, "err", err)
	}
	return err == nil
}

// checkListening returns nil if a server listens on any address and port of the service. With UDP only the first
// address counts, since a datagram that finds no server is not sent to another host.
func (m *healthMonitor) checkListening(s *Service) error {
	addrs := s.Addrs
	if s.Proto == dpr.UDP {
		addrs = addrs[:1]
	}
	for _, r := range s.Ports() {
		for port := int(r.First); port <= int(r.Last); port++ {
			for _, a := range addrs {
				ok, err := m.network.HasListener(s.Proto, a, uint16(port))
				if err != nil {
					return fmt.Errorf("cannot see whether a server listens on %v: %w", netip.AddrPortFrom(a, uint16(port)), err)
				}
				if ok {
					return nil
				}
			}
		}
	}
	return errors.New("no server listens: peers redirect no connections to this host until you start it; " +
		"if it is reached by iptables-legacy, TPROXY or BPF, give the service a check")
}

// setOwnHealth records the health of one of this host's servers. It updates the load table only on a change, to
// avoid waking its subscribers.
func (m *healthMonitor) setOwnHealth(service string, healthy, slow bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, isKnown := m.results.Load().unhealthy[service]
	isUnchanged := isKnown && m.isHealthy(service) == healthy && m.isSlow(service) == slow
	if isUnchanged || m.isClosed(service) { // a check may have been under way when it closed
		return
	}
	m.publish(func(r *healthResults) { r.unhealthy[service], r.slow[service] = !healthy, slow })
	m.table.SetHealth(service, healthy, slow)
}

// markUncheckedUnhealthy counts a server as unhealthy until its first check, if clients must not reach an
// unhealthy one. The caller holds mu.
func (m *healthMonitor) markUncheckedUnhealthy(services []Service) {
	for i := range services {
		s := &services[i]
		if _, isKnown := m.results.Load().unhealthy[s.Name]; s.RefuseIfNoneHealthy && !isKnown {
			m.publish(func(r *healthResults) { r.unhealthy[s.Name] = true })
		}
	}
}

// setClosed records whether a service lacks a socket, and reports whether that has changed. A closed service is
// unhealthy without a check. One that opens is healthy until it is checked. The caller holds mu.
func (m *healthMonitor) setClosed(service string, closed bool) (changed bool) {
	if m.isClosed(service) == closed {
		return false
	}
	m.publish(func(r *healthResults) {
		r.closed[service], r.unhealthy[service], r.slow[service] = closed, closed, false
	})
	m.table.SetHealth(service, !closed, false)
	signal(m.changed)
	return true
}

func (m *healthMonitor) isClosed(service string) bool { return m.results.Load().closed[service] }

// isHealthy reports whether this host's server passes its check, or has not been checked yet.
func (m *healthMonitor) isHealthy(service string) bool { return !m.results.Load().unhealthy[service] }

func (m *healthMonitor) isSlow(service string) bool { return m.results.Load().slow[service] }

// backendCheckName returns the name of an endpoint's health check. The name appears in the log.
func backendCheckName(id, service string, at netip.AddrPort) string {
	return fmt.Sprintf("%s at %s %v", service, id, at)
}

// healthTargets returns the checks of a NAT backend's endpoints.
func (s *NATBackend) healthTargets(services []Service) (list []health.Target) {
	for i := range services {
		service := &services[i]
		for _, at := range s.Services[service.Name] {
			check := service.newCheck(at)
			if check == nil && service.Proto == dpr.TCP {
				check = health.TCP(at.String())
			}
			if check != nil {
				list = append(list, health.Target{Name: backendCheckName(s.ID, service.Name, at), Check: check, Schedule: service.CheckSchedule})
			}
		}
	}
	return list
}

// setBackendHealth records the health of an endpoint of a NAT backend.
func (m *healthMonitor) setBackendHealth(check string, healthy, slow bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := endpointHealth{check: reportedCheck(&loadinfo.ServiceReport{Healthy: healthy, Slow: slow})}
	if healthy {
		next.since = cmp.Or(m.results.Load().endpoints[check].since, time.Now())
	}
	m.publish(func(r *healthResults) { r.endpoints[check] = next })
}

// retainEndpoints forgets the endpoints that are no longer checked, and marks the new ones as pending.
func (m *healthMonitor) retainEndpoints(checked []health.Target) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.publish(func(r *healthResults) {
		retained := make(map[string]endpointHealth, len(checked))
		for _, s := range checked {
			was, known := r.endpoints[s.Name]
			if !known {
				was.check = eligibility.CheckPending
			}
			retained[s.Name] = was
		}
		r.endpoints = retained
	})
}

// backendHealth returns the worst state of a NAT backend's endpoints for a service, and when the last of them
// became healthy, as far as is known.
func (m *healthMonitor) backendHealth(s *NATBackend, service string) (check eligibility.Check, since time.Time) {
	for _, at := range s.Services[service] {
		e := m.results.Load().endpoints[backendCheckName(s.ID, service, at)]
		check = max(check, e.check)
		if e.since.After(since) {
			since = e.since
		}
	}
	return check, since
}

// addBackends adds the service's NAT backends to a snapshot. Their load is the number of connections that they
// have from this host.
func (m *healthMonitor) addBackends(snap *lb.Snapshot, service string, now time.Time) {
	backends := m.current.Load().NATBackends
	for i := range backends {
		s := &backends[i]
		same := func(h lb.Host) bool { return h.ID == s.ID }
		snap.Hosts = slices.DeleteFunc(snap.Hosts, same) // see whyInvalidPeer
		if len(s.Services[service]) == 0 {
			continue
		}
		live := m.engine.Live(s.ID, service)
		h := lb.Host{
			ID: s.ID, Weight: s.weight(), Live: live, LiveAtReport: live.Load(),
			Conns: uint32(max(live.Load(), 0)), Load: lb.Resources{CPU: -1, Memory: -1, Disk: -1, Network: -1},
		}
		if _, since := m.backendHealth(s, service); !since.IsZero() {
			h.Uptime = max(now.Sub(since), 1)
		}
		snap.Hosts = append(snap.Hosts, h)
	}
	slices.SortFunc(snap.Hosts, func(a, b lb.Host) int { return strings.Compare(a.ID, b.ID) })
	snap.MembersHash = lb.HashMembers(snap.Hosts)
}

// backendStatus returns the state of all NAT backends, including removed ones that still have connections.
func (m *healthMonitor) backendStatus() (list []NATBackendStatus) {
	current := m.current.Load()
	for _, s := range current.listBackends(nil) {
		status := NATBackendStatus{ID: s.ID, Weight: s.weight(), Services: make(map[string]NATBackendService)}
		if slices.ContainsFunc(current.removedBackends, func(o NATBackend) bool { return o.ID == s.ID }) {
			status.Weight = 0
		}
		for name, at := range s.Services {
			check, _ := m.backendHealth(&s, name)
			healthy := check <= eligibility.CheckSlow
			status.Services[name] = NATBackendService{Proto: current.protoOf(name), Endpoints: at, Healthy: healthy, Conns: enginectl.Of(m.engine).OpenFlows(s.ID, name)}
		}
		list = append(list, status)
	}
	return list
}
