package controlplane

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/wiring"
)

// followDrains makes the node's latest drains hold for this host's own clients, and puts them into its report. That also
// calls for a round.
func (l *loop) followDrains() {
	next := *l.owner.Drains.Load()
	if !reflect.DeepEqual(next, l.state.Load().drains) {
		l.publishAndReport(func(st *loopState) { st.drains = next })
		l.updatePickers()
	}
}

// errReportDue means that only a peer's next report, or the lack of it, will show whether its router runs.
var errReportDue = errors.New("node: the host's next report is due")

// forget retires a peer, unless it is unknown or its router still runs. Only a report since askedAt proves the latter,
// since a router that was killed just before is Alive until its next report is late.
func (l *loop) forget(host string, askedAt time.Time) error {
	l.runRound() // The peer may have reported since the last round.
	switch p := l.state.Load().cluster.Peer(host); {
	case p == nil:
		return fmt.Errorf("node: no other host is called %q", host)
	case p.State != cluster.Alive, p.Final:
		l.retire(host)
		return nil
	case p.LastReport.After(askedAt):
		return fmt.Errorf("node: host %q still reports: stop its router first", host)
	}
	return errReportDue
}

// retire retires a peer. It runs a round at once, since the loop may end before the next, and the checkpoint must have the news.
func (l *loop) retire(host string) {
	l.runRound(cluster.Event{Request: cluster.Request{Kind: cluster.Retire, Peer: host}})
}

// reconfigure replaces the specification, or leaves the old one in effect. The new one has passed validateReplacements.
func (l *loop) reconfigure(sp *spec.Spec) error {
	old := l.state.Load().revision
	next := l.nextRevision(old, sp)
	undoLearning, isLearning := l.pickers.StartLearning(old.spec, old.endpoints(), sp)
	if isLearning {
		// A service that only gets another port has a picker already, which would redirect the flows that the server
		// has at that port.
		l.updatePickers()
	}
	if err := l.replaceSpec(old, next); err != nil {
		if isLearning {
			undoLearning()
			l.updatePickers()
			_ = l.wire(wiring.Nothing) // The next round tries again.
		}
		return err
	}
	sp.WarnOfUnbalancedAddrs(l.parts.Network, old.spec.ListUnbalancedAddrs(l.parts.Network))
	return nil
}

// applyFirstSpec applies a router's first specification, beside the former services that it inherits. These must not keep
// the router from starting, as they would if there were too many services or addresses with them.
func (l *loop) applyFirstSpec(sp *spec.Spec, former []spec.Service) error {
	if len(former) > 0 {
		first := revision{spec: sp, formerServices: former, udpCountedAt: time.Now().Add(sp.Timeouts.WithDefaults().UDP)}
		l.parts.Network.SetFrontends(first.frontendAddrs())
		err := l.applySpec(first)
		if err == nil {
			return nil
		}
		l.firstSpec.Logger.Warn("cannot keep the removed services, so their remaining connections end", "err", err)
		l.parts.Network.SetFrontends(sp.FrontendAddrs(nil))
	}
	return l.applySpec(revision{spec: sp})
}

// replaceSpec applies the next specification, and rebuilds the pickers. If any part rejects the next
// specification, it applies the old one again, and returns the error.
func (l *loop) replaceSpec(old, next revision) error {
	// Endpoints are checked only if they change: an address that this host has lost must not block other changes.
	if !reflect.DeepEqual(next.endpoints(), old.endpoints()) {
		for _, s := range next.endpoints() {
			if err := l.parts.Network.CheckServices([]dpr.Service{s}); err != nil {
				return fmt.Errorf("node: %w", setting.Within(serviceField(next.spec, s.Name), err))
			}
		}
	}
	if err := next.spec.CheckLimits(l.parts.Network); err != nil {
		return fmt.Errorf("node: %w", err)
	}
	l.parts.Network.SetFrontends(next.frontendAddrs())
	if err := l.applySpec(next); err != nil {
		l.parts.Network.SetFrontends(old.frontendAddrs())
		return errors.Join(err, l.applySpec(old))
	}
	l.updatePickers()
	return nil
}

// serviceField returns how errors name a service's entry in Config.Services, or "Services" if the service is not
// listed.
func serviceField(sp *spec.Spec, service string) string {
	if i := slices.IndexFunc(sp.Services, func(s spec.Service) bool { return s.Name == service }); i >= 0 {
		return setting.Item("Services", i)
	}
	return "Services"
}

// applySpec passes a specification to all parts, and publishes it once all have accepted it. It is idempotent. Steps that
// can fail come before those that peers can see.
//
// It must reach the kernel only through the parts, since the loop's thread may be in another network namespace. That is
// so in every test with real hosts, such as TestNoServices.
func (l *loop) applySpec(next revision) (err error) {
	sp := next.spec
	draft := *l.state.Load()
	draft.revision = next
	draft.own = draft.own.Next(sp.Addresses(next.formerServices), l.parts.Network, l.firstSpec.Logger)
	draft.noTakeover = l.reporter.whyNoTakeover(&draft)
	if draft.applied, err = l.wireDraft(&draft, wiring.Peers); err != nil {
		return err
	}
	if err := l.attachCounters(slices.Concat(sp.Services, next.formerServices)); err != nil {
		return err
	}
	if err := l.engine.SetTimeouts(sp.Timeouts); err != nil {
		return err
	}
	if err := l.setKeys(sp); err != nil {
		return err
	}
	if err := l.setTargets(sp); err != nil {
		return err
	}
	l.monitor.SetServices(sp.Services)
	if err := l.reporter.report(&draft); err != nil {
		return err
	}
	l.publish(func(st *loopState) { *st = draft })
	return nil
}

// attachCounters gives the engine the datapath's connection counters of each service. If the datapath has none for a
// service, the engine counts that service's connections itself.
func (l *loop) attachCounters(services []spec.Service) error {
	for _, service := range services {
		sockets := l.parts.Datapath.Sockets(service.Name)
		if sockets.Live == nil {
			continue
		}
		if err := l.engine.Control().Load.SetSockets(service.Name, sockets); err != nil {
			return err
		}
	}
	return nil
}

// setKeys passes the keys to all parts but the datapath, which gets them from the wiring.
func (l *loop) setKeys(sp *spec.Spec) error {
	if err := l.parts.Tunnel.SetKeys(sp.Keys...); err != nil {
		return fmt.Errorf("node: %w", setting.Within("Keys", err))
	}
	l.transport.SetKeys(sp.Keyring)
	l.notifier.SetKeys(sp.Keyring)
	return l.channel.SetKeys(sp.Keyring)
}

// dropUnused drops the removed services whose last connection has ended.
func (l *loop) dropUnused() {
	old := l.state.Load().revision
	if len(old.formerServices) == 0 {
		return
	}
	l.engine.Control().Load.Refresh(time.Now())
	isUnused := func(s spec.Service) bool { return !l.isInUse(&old, &s) }
	next := old
	next.formerServices = slices.DeleteFunc(slices.Clone(old.formerServices), isUnused)
	if len(next.formerServices) == len(old.formerServices) {
		return
	}
	if err := l.replaceSpec(old, next); err != nil {
		l.firstSpec.Logger.Error("cannot remove former services", "err", err)
	}
}

// nextRevision returns what replaces old when a specification takes effect. A service that loses an address or a port while
// it has connections is kept in formerServices.
func (c *components) nextRevision(old revision, sp *spec.Spec) revision {
	next := revision{spec: sp, reconfiguredAt: time.Now(), directSince: old.directSince, udpCountedAt: old.udpCountedAt}
	if !maps.EqualFunc(listDirect(sp), listDirect(old.spec), slices.Equal) {
		next.directSince = time.Now().Add(rolloutTime)
	}
	next.bindsSince = listBindsSince(old, sp.Services, time.Now())
	c.engine.Control().Load.Refresh(time.Now())
	for _, was := range slices.Concat(old.formerServices, old.spec.Services) {
		losesEndpoints := len(was.EndpointsNotIn(next.endpoints())) > 0
		if losesEndpoints && c.isInUse(&old, &was) {
			next.formerServices = append(next.formerServices, was)
		}
	}
	return next
}

// listBindsSince returns the value of bindsSince for the revision that replaces old and has the given services. The
// bindings of old reach back at most as far as its Persistence, which is zero for a service that is new or had none.
func listBindsSince(old revision, services []spec.Service, now time.Time) map[string]time.Time {
	since := make(map[string]time.Time)
	for _, next := range services {
		since[next.Name] = now
	}
	for _, was := range old.spec.Services {
		since[was.Name] = now.Add(-was.Persistence)
		if began := old.bindsSince[was.Name]; began.After(since[was.Name]) {
			since[was.Name] = began
		}
	}
	return since
}

// validateReplacements returns an error if a service of a specification would break connections of a present or former one. It may read
// all flows, so the loop must not call it.
func (c *components) validateReplacements(st *loopState, sp *spec.Spec) error {
	c.engine.Control().Load.Refresh(time.Now())
	for _, was := range slices.Concat(st.formerServices, st.spec.Services) {
		for i := range sp.Services {
			if err := c.validateReplacement(&was, &sp.Services[i], st); err != nil {
				return fmt.Errorf("node: %w", setting.Within(setting.Item("Services", i), err))
			}
		}
	}
	return nil
}

// validateReplacement returns an error if configuring the service next would break connections of the service was. A
// service must not change its protocol. Nor may it take a port from a service of another name that still has redirected
// connections at that port, to this host or from it.
func (c *components) validateReplacement(was, next *spec.Service, st *loopState) error {
	if was.Name == next.Name && was.Proto != next.Proto {
		return setting.Errorf("Proto", "of %q cannot change from %v to %v while the node runs: give it another name",
			next.Name, was.Proto, next.Proto)
	}
	shared := spec.FindOverlap(was, next)
	if was.Name == next.Name || shared == 0 {
		return nil
	}
	// Both hosts of a redirected connection must refuse the change, or they would no longer agree about its service.
	redirected := c.redirectedAt(was.Name, next, st)
	if redirected == 0 {
		return nil
	}
	return setting.Errorf("Name", "%q would take %v port %d from %q, which still has %d %w:"+
		" keep the name, or remove the port first and wait until they have ended",
		next.Name, next.Proto, shared, was.Name, redirected, spec.ErrPortBusy)
}

// isInUse reports whether a service of a revision has connections, or may have flows that are not counted yet.
func (c *components) isInUse(r *revision, s *spec.Service) bool {
	mayLackCounts := s.Proto == dpr.UDP && time.Now().Before(r.udpCountedAt)
	return mayLackCounts || c.hasConns(s.Name)
}

// hasConns reports whether the service has connections, served here or by peers.
func (c *components) hasConns(service string) bool {
	return c.served(service) > 0 || c.redirected(service) > 0
}

// served returns the number of the service's connections that this host serves.
func (c *components) served(service string) int {
	return int(c.engine.Control().Load.Service(service).Serving.Load())
}

// redirectedAt counts the flows of a service at the ports of another that were redirected to this host or from it. It reads
// all flows. If they cannot be listed, it counts all that the service has.
func (c *components) redirectedAt(service string, other *spec.Service, st *loopState) int {
	flows, err := c.flows.Connections(st.own, st.cluster.Peers)
	if err != nil {
		return c.served(service) + c.redirected(service)
	}
	var in, out int
	for f := range flows {
		switch {
		case f.Service != service || !other.HasPort(f.Frontend.Port()):
		case f.Peer != "" && f.State != flowstate.Closed:
			out++
		case f.Inner.Frontend.IsValid() && f.Inner.Frontend != f.Frontend: // It was dialled at another host's address.
			in++
		}
	}
	return in + min(out, c.redirected(service)) // The table may have flows that a draining peer has ended.
}

// redirected returns the number of the service's open connections that this host has redirected to peers.
func (c *components) redirected(service string) int {
	return countRedirected(c.table.Members(time.Now()), c.engine.Stats().Open, service)
}

// countRedirected returns how many connections of a service this host has redirected to peers that still serve them.
// open has the engine's counts, by host and then by service. A draining host that reports no connections of the service
// is left out, since it may exit before it has confirmed that its last connections are gone.
func countRedirected(members []reports.Member, open map[string]map[string]int, service string) (sum int) {
	for _, services := range open {
		sum += services[service]
	}
	id := reports.HashService(service)
	for _, m := range members {
		// A report leaves out a removed service, whose connections may well be open.
		hasNone := func(s reports.ServiceReport) bool { return s.ID == id && s.Conns == 0 }
		if m.Reported == reports.Draining && slices.ContainsFunc(m.Services, hasNone) {
			sum -= open[m.ID][service]
		}
	}
	return sum
}

// setTargets tells the transport where reports go, or through which hosts it finds the others.
func (l *loop) setTargets(sp *spec.Spec) error {
	if g, ok := l.transport.(interface{ SetSeeds([]string) error }); ok { // this package must not link gossip
		return g.SetSeeds(sp.Peers)
	}
	if b, ok := l.transport.(*reports.Broadcaster); ok && sp.Transport == nil {
		return b.SetTargets(sp.ReportTargets(l.owner.PeerNames))
	}
	return nil
}

// rolloutTime is how long after a reload that changes the direct clients all hosts are assumed to have the new list.
const rolloutTime = time.Minute

// listDirect returns the direct clients of each service that has some.
func listDirect(sp *spec.Spec) map[string][]netip.Prefix {
	all := make(map[string][]netip.Prefix)
	for _, service := range sp.Services {
		if len(service.Direct) > 0 {
			all[service.Name] = service.Direct
		}
	}
	return all
}
