package node

import (
	"context"
	"time"

	"github.com/carom-dpr/carom/internal/load/notices"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/loadinfo"
)

// publishSelf updates this host's entry in the load table. The caller holds mu.
func (n *router) publishSelf(s *setup) error {
	self := s.ownReport()
	v := n.view.Load()
	self.Incarnation = n.incarnation
	self.State = v.state()
	self.Frontends = v.own.Reportable()
	n.checkTakeovers()
	self.NoTakeover = n.noTakeover
	for i := range self.Services {
		service := &self.Services[i]
		service.Conns = n.engine.Control().ServingGauge(service.Name)
		service.Full = n.tableFull || n.blocked // In both cases, this host cannot serve redirected flows.
		service.Bridged = n.bridged
		service.Frontends = v.own.AsReported(service.Frontends)
		health := n.monitor.Health(service.Name)
		service.Unhealthy = !health.Healthy
		service.Slow = health.Slow
		service.Unchecked = health.Unchecked
	}
	var watchable []notices.ServiceConfig
	for _, service := range s.Services {
		watchable = append(watchable, notices.ServiceConfig{Name: service.Name, Proto: service.Proto, Load: service.Load})
	}
	n.notifier.SetServices(watchable)
	return n.table.SetSelf(self)
}

// checkTakeovers finds out whether this host may and can take over others, with the addresses that it has now.
func (n *router) checkTakeovers() {
	n.noTakeover = n.cfg.NoTakeover || !n.host.canHold() || n.standby.IsUnable(n.view.Load().own.Config)
}

// publishHealth tells the peers at once how this host's servers are. The caller holds mu.
func (n *router) publishHealth() {
	for _, s := range n.current.Load().Services {
		if health := n.monitor.Health(s.Name); !health.Unchecked {
			n.table.SetHealth(s.Name, health.Healthy, health.Slow)
		}
	}
}

// followHealth publishes the results of the checks until ctx is done. They must not wait for the loop's next round.
func (n *router) followHealth(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-n.monitor.Changed():
			n.locked(n.publishHealth)
		}
	}
}

// checkAddrs finds out which addresses of a setup this host has, and reports whether anything has changed. The caller
// holds mu.
func (n *router) checkAddrs(s *setup) (changed bool) {
	was := n.view.Load().own
	next := was.Next(s.addresses(), n.host.Network, n.cfg.Logger)
	if next == was {
		return false
	}
	n.publish(func(v *view) { v.own = next })
	return true
}

// refreshOwnReport updates this host's report if it has lost or regained an address, or the ability to serve
// redirected flows. The caller holds mu.
func (n *router) refreshOwnReport() {
	wasFull := n.tableFull
	wasBlocked := n.blocked
	wasBridged := n.bridged

	stats, err := n.host.Datapath.Stats()
	s := n.current.Load()
	addrsChanged := n.checkAddrs(s)
	n.bridged = n.host.Network.HasBridge()
	mayStillBeFull := wasFull && err != nil // An error does not show that the table has room again.
	n.tableFull = stats.Full || mayStillBeFull
	n.blocked = stats.Blocked != "" // The datapath logs this itself.

	n.fillingTables.update(n.tableUsage(&stats), n.cfg.Logger)
	switch {
	case n.tableFull && !wasFull:
		n.cfg.Logger.Warn("the NAT table is full, so peers redirect nothing to this host; its own clients are served: raise max_flows", "event", "table-full")
	case !n.tableFull && wasFull:
		n.cfg.Logger.Info("the NAT table has room again", "event", "table-room")
	}
	hasChanged := addrsChanged || n.tableFull != wasFull || n.blocked != wasBlocked || n.bridged != wasBridged
	if hasChanged {
		_ = n.publishSelf(s) // This cannot fail, since the setup was valid with all of its addresses.
	}
}

// sampleResources measures the host's resources until ctx is done.
func (n *router) sampleResources(ctx context.Context) error {
	if n.cfg.Resources == nil {
		return nil
	}
	table := new(loadinfo.Table).Use(n.table)
	interval := max(n.cfg.Period, minSampleInterval)
	return n.cfg.Resources.Run(ctx, table, interval)
}

// minSampleInterval is the minimum time between two resource samples. Sampling costs more than everything else
// that an idle node does, and usage over shorter intervals says little.
const minSampleInterval = 2 * time.Second

// state returns what this host reports. It is derived and not stored, so that a drain cannot end the joining.
func (v *view) state() reports.State {
	switch {
	case v.drain&StopServing != 0:
		return reports.Draining
	case v.joining:
		return reports.Joining
	}
	return reports.Up
}

// publishState is publish for the facts from which the state follows. It wakes the loop, even if the state stays.
// The caller holds mu.
func (n *router) publishState(edit func(*view)) {
	n.publish(edit)
	n.table.SetState(n.view.Load().state())
}
