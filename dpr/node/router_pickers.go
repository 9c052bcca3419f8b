package node

import (
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// updatePickers gives each service a picker that knows the latest load, and which hosts may get connections. It reports
// whether the pickers that are in use go by notices, and not by reports. The caller holds mu.
func (n *router) updatePickers(now time.Time) (byNotices bool) {
	v := n.view.Load()
	facts := &checks.Facts{
		Own:         v.own,
		Cluster:     v.cluster,
		Probes:      n.prober.Results(),
		Members:     make(map[string]reports.Member),
		Wired:       n.wiring.peers,
		Network:     n.host.Network,
		Joining:     v.joining,
		NoRedirects: v.drain&StopRedirecting != 0,
	}
	services := n.current.Load().Services
	names := make([]string, len(services))
	for i := range services {
		names[i] = services[i].Name
	}
	snapshots, members := n.table.Snapshots(names, now)
	for _, m := range members {
		facts.Members[m.ID] = m
	}
	isBehind := n.lag.check(now, n.cfg.Logger)

	var (
		exclusions     []checks.Exclusion
		udpDrains      []udpDrain
		awaited        []string
		servable       []string
		persistence    = make(map[string]time.Duration)
		hasUsablePeer  bool
		someUseNotices bool // a service has current notices
		someUseReports bool // a service has redirected flows, and no current notices
	)
	for k, s := range services {
		snap := snapshots[k]
		if wrapper, ignoresPrice := s.Policy.(policies.IgnorePrice); ignoresPrice {
			s.Policy = wrapper.Policy // Without prices in the snapshot, redispatch and the watches ignore them, too.
		} else {
			n.setPrices(s.Name, snap, v.routes, members)
		}
		outcome := n.judge.Evaluate(s.forChecks(), snap, facts, now)
		exclusions = append(exclusions, outcome.Exclusions...)
		for i := range outcome.Verdicts {
			host := &snap.Hosts[i]
			isEligiblePeer := !host.IsLocal() && outcome.Verdicts[i].Eligible()
			if isEligiblePeer && !facts.Joining {
				hasUsablePeer = true
			}
			// A host that redirects nothing has nowhere to move its own flows.
			mustKeepFlows := host.IsLocal() && facts.NoRedirects
			if outcome.ReleasesUnreplied[i] && !mustKeepFlows {
				udpDrains = append(udpDrains, udpDrain{host: host.ID, service: s.Name, hasLoad: host.Estimate() > 0})
			}
		}

		// The kernel does not know to which host a client is bound, so a persistent service never fails open.
		canFailOpen := s.Persistence == 0 && outcome.LocalEligible
		if canFailOpen {
			servable = append(servable, s.Name)
		}
		constraints := &outcome.Constraints
		constraints.Behind = isBehind && canFailOpen
		if s.Persistence > 0 {
			persistence[s.Name] = s.Persistence
			constraints.TemplatesUnsynced = n.templates.IsUnsynced()
			constraints.QUIC = s.QUIC
		}
		awaited = append(awaited, n.findAwaited(constraints)...)
		constraints.NoTrials = s.isDryRun() || facts.Joining || constraints.Behind

		hasNotices, hasRedirected := n.notifier.Attach(s.Name, snap)
		switch {
		case hasNotices:
			someUseNotices = true
		case hasRedirected:
			someUseReports = true
		}

		policy := n.choosePolicy(&s, facts, constraints.Behind)
		err := n.engine.Control().SetSnapshot(s.Name, policy, snap, constraints, now)
		if err != nil && n.loggedErrors.IsNew(err.Error(), now) {
			n.cfg.Logger.Error("cannot balance a service as configured", "service", s.Name, "err", err)
		}
	}
	n.publish(func(v *view) {
		v.exclusions = exclusions
		v.udpDrains = udpDrains
		v.awaited = awaited
		v.servable = servable
		v.persistence = persistence
		v.hasUsablePeer = hasUsablePeer
	})
	return someUseNotices && !someUseReports
}

// findAwaited returns the hosts for which new flows of a service would wait, since their routers may only be restarting.
// A bound client waits for its own host. Other clients wait, or are kept from the backups, if no host is usable.
// That no usable host serves one of the frontends is too rare to look for: its clients wait for the slower verdict.
func (n *router) findAwaited(c *choice.Constraints) (ids []string) {
	hasUsableHost := slices.ContainsFunc(c.Hosts, func(h choice.Candidate) bool { return h.Usable })
	for _, host := range c.Hosts {
		hasBoundClients := c.Persistence > 0 && n.templates.HasBoundClients(host)
		isNeeded := hasBoundClients || !hasUsableHost
		if host.Awaited && isNeeded {
			ids = append(ids, host.ID)
		}
	}
	return ids
}

// choosePolicy returns the policy that builds a service's picker. That is the configured one, unless this host must
// not redirect at present. failsOpen says that the router is behind, and that this host can serve the service itself.
func (n *router) choosePolicy(s *Service, facts *checks.Facts, failsOpen bool) lb.Policy {
	configured := s.Policy
	if inspector := n.cfg.inspector; inspector != nil {
		configured = inspector.Choices.Recording(s.Name, configured)
	}
	switch {
	case failsOpen:
		return stayWithoutQuota{}
	case facts.Joining || facts.NoRedirects:
		return policies.Stay{}
	default:
		return configured
	}
}

// setPrices sets lb.Host.Price in a service's snapshot.
func (n *router) setPrices(service string, snap *lb.Snapshot, routes map[string]route, members []reports.Member) {
	hasDownloads := n.hasDownloads(service, members)
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		h.Price = routes[h.ID].priced().Price(hasDownloads)
	}
}

// hasDownloads reports whether a service's responses are downloads. One host's word is enough, since a host with few
// clients knows nothing about its responses.
func (n *router) hasDownloads(service string, members []reports.Member) bool {
	var longest uint32
	for i := range members {
		m := &members[i]
		if report := frontends.FindService(m, service); report != nil && m.State != reports.Down {
			longest = max(longest, report.ConnStats.ResponseBytes)
		}
	}
	return n.downloads.Observe(service, longest, time.Now())
}

// findFarPeers says by ID whether a member is far. It leaves out those whose distance is unknown.
func (n *router) findFarPeers(members []reports.Member) map[string]bool {
	probed := n.prober.Results()
	far := make(map[string]bool)
	for i := range members {
		id := members[i].ID
		if distance, isKnown := probed.DistanceTo(id); isKnown {
			far[id] = distance.IsFar
		}
	}
	return far
}

// isDryRun reports whether the service is only measured, and never redirected.
func (s *Service) isDryRun() bool {
	_, stays := s.Policy.(policies.Stay)
	return stays
}

// describeDryRun returns what this host has measured of a service, or nil if the service is balanced.
func (n *router) describeDryRun(s *Service, members []reports.Member) *status.DryRun {
	if !s.isDryRun() {
		return nil
	}
	run := &status.DryRun{
		HasWaits:  s.Proto == dpr.TCP || s.Load != nil,
		Waits:     n.notifier.Waits(s.Name, price.HistorySpan),
		Prices:    make(map[string]time.Duration),
		Unhealthy: !n.monitor.Health(s.Name).Healthy,
	}
	hasDownloads := n.hasDownloads(s.Name, members)
	for peer, r := range n.view.Load().routes {
		run.Prices[peer] = r.priced().Price(hasDownloads)
	}
	return run
}

// measureWaits puts the rate and the mean wait of each service into this host's report.
func (l *loop) measureWaits(now time.Time) {
	for _, s := range l.current.Load().Services {
		rate, meanWait := l.notifier.ReadMeter(s.Name, s.isDryRun())
		l.table.SetWait(s.Name, rate, meanWait, now, l.checkInterval())
	}
}
