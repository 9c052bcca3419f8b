package node

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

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
