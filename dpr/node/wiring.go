package node

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// The engine, the datapath and the tunnel get their whole state from one function, wiring.apply. It computes that from
// the configuration and the machine's latest output, so nothing stays behind that neither of them names.

// wiring holds what apply has computed and applied. What it has passed on is replaced, never changed. It sees nothing
// else of the router, whose mu guards it.
type wiring struct {
	*components

	// What the peers were last computed from.
	setup    *setup
	own      *frontends.Own
	reported map[string]reports.Member // the peers as they describe themselves
	dead     map[string]bool           // those of them that are dead, but whose addresses are taken over

	peers        map[string]reports.Member // reported, filtered by FilterPeers
	aliasWarning frontends.AliasWarning
	routes       map[string]route   // to the peers
	routesValid  bool               // routes is up to date
	enginePeers  []dpr.Peer         // as the engine has them
	peersApplied bool               // enginePeers is up to date
	peersChanged bool               // enginePeers has changed since the pickers were built
	shared       map[netip.Addr]int // see datapath.State
	checkpoint   []byte             // for the next router
	isFinal      bool               // see datapath.State

	applied datapath.State
	failed  bool         // the datapath may have parts of another state
	refused []netip.Addr // addresses of other hosts that could not be captured
}

// apply makes all parts match a setup and a view. It costs little if nothing has changed. After an
// error the services stay as they were, and the next call tries again.
func (w *wiring) apply(s *setup, v *view) error {
	services := withTakeovers(s.endpoints(), v.cluster)
	w.refused = nil
	if reflect.DeepEqual(services, w.applied.Services) {
		return w.applyState(s, v, services)
	}
	err := w.engine.SetServices(services)
	if err == nil {
		err = w.applyState(s, v, services)
		if !w.failed {
			return err
		}
		err = errors.Join(err, w.engine.SetServices(w.applied.Services))
	}
	// A takeover must not attract packets that are not captured, nor block other changes.
	captured := datapath.Frontends(w.applied.Services)
	w.refused = slices.DeleteFunc(datapath.Frontends(services), func(a netip.Addr) bool { return slices.Contains(captured, a) })
	return fmt.Errorf("node: %w", setting.Within("Services", err))
}

// applyState does the rest of apply, once the engine has the services.
func (w *wiring) applyState(s *setup, v *view, services []dpr.Service) error {
	lost, err := w.wirePeers(s, v)
	defer w.flows.Solicit(lost)
	next := datapath.State{Services: services, Peers: w.enginePeers, Keys: s.keyring.Signers(), Timeouts: s.Timeouts, Checkpoint: w.checkpoint}
	next.Servable, next.Shared, next.Final = v.servable, w.shared, w.isFinal
	var released []netip.Addr
	next.Holds, released = w.listHolds(s, v.cluster)
	if !w.failed && reflect.DeepEqual(next, w.applied) {
		return err
	}
	applyErr := w.host.Datapath.Apply(next)
	w.failed = applyErr != nil
	if w.failed {
		return errors.Join(err, applyErr)
	}
	w.applied = next
	w.flows.EndHolds(released, v.cluster.Hold)
	return err
}

// withTakeovers adds the addresses that this host has taken over to the services that their owners offer there.
func withTakeovers(services []dpr.Service, out *cluster.Output) []dpr.Service {
	for i := range out.Peers {
		p := &out.Peers[i]
		for _, a := range p.Takeover.Addrs {
			for j := range services {
				s := &services[j]
				if report := frontends.FindService(p.Member, s.Name); report != nil && !s.Removed && slices.Contains(report.Frontends, a) && !slices.Contains(s.Addrs, a) {
					s.Addrs = append(s.Addrs, a)
				}
			}
		}
	}
	return services
}

// listHolds returns until when each address is held, and those whose hold ends now. Holds are renewed once in a
// period, and end by themselves if this process does.
func (w *wiring) listHolds(s *setup, out *cluster.Output) (holds map[netip.Addr]time.Time, released []netip.Addr) {
	holds = make(map[netip.Addr]time.Time)
	add := func(addrs []netip.Addr, d time.Duration) {
		for _, a := range addrs {
			until, held := w.applied.Holds[a], slices.Contains(out.Hold, a)
			switch {
			case !held && !until.IsZero():
				until, released = time.Time{}, append(released, a)
			case held && until.Sub(out.Now) < d-w.cfg.Period:
				until = out.Now.Add(d)
			}
			holds[a] = until
		}
	}
	add(s.frontendAddrs(), w.cfg.gracePeriod())
	for i := range out.Peers {
		add(out.Peers[i].Takeover.Addrs, max(reports.DeadPeriods*w.cfg.Period, w.cfg.gracePeriod()))
	}
	return holds, released
}

// wirePeers gives the engine and the tunnel the peers and the routes to them, if these have changed. It returns
// the connections that have lost their serving host by that.
func (w *wiring) wirePeers(s *setup, v *view) (lost []dpr.FlowKey, err error) {
	reported, dead := listPeers(v.cluster)
	if s != w.setup || v.own != w.own || !maps.Equal(w.dead, dead) || !maps.EqualFunc(w.reported, reported, sameWiring) {
		peers, err := v.own.FilterPeers(w.host.Network, reported, s.Logger)
		if err != nil {
			return nil, err
		}
		w.aliasWarning.Update(reported, peers, s.Logger)
		lost = w.flows.OpenFlowsOf(w.listNewlyGone(peers, dead))
		w.flows.Abort(w.listOrphanedAddrs(s, peers, reported))
		w.setup, w.own, w.reported, w.dead = s, v.own, reported, dead
		w.peers, w.routesValid, w.peersApplied = peers, false, false
	}
	routes := w.routes
	if !w.routesValid {
		routes, w.routesValid = w.measureRoutes(), true
	}
	if w.peersApplied && maps.Equal(routes, w.routes) {
		return lost, nil
	}
	w.routes = routes
	list, routers := w.describePeers()
	w.peersApplied = false
	if err := w.engine.Control().SetPeers(list); err != nil {
		return lost, err
	}
	w.enginePeers, w.shared, w.peersChanged = list, w.sharedMTUs(), true
	w.prober.SetPeers(v.own, s.keyring.Signers(), list[:routers], w.peers)
	w.notifier.SetPeers(list[:routers])
	if err := w.host.Tunnel.SetPeers(list[:routers]); err != nil {
		return lost, fmt.Errorf("tunnels to peers: %w", err)
	}
	w.peersApplied = true
	return lost, nil
}

// listNewlyGone returns the peers that have served connections until now, and are dead or not in next.
func (w *wiring) listNewlyGone(next map[string]reports.Member, dead map[string]bool) map[string]bool {
	gone := make(map[string]bool)
	for id := range w.peers {
		if _, stays := next[id]; !w.dead[id] && (!stays || dead[id]) {
			gone[id] = true
		}
	}
	return gone
}

// listOrphanedAddrs returns the frontends that no host has any more, and their former owners. Such an owner is not
// in next, and nobody has taken over its addresses; or it no longer lists the address in reported.
func (w *wiring) listOrphanedAddrs(s *setup, next, reported map[string]reports.Member) (owners []string, addrs []netip.Addr) {
	for id, m := range w.peers {
		_, stays := next[id]
		gone := slices.DeleteFunc(slices.Clone(m.Frontends), func(a netip.Addr) bool { return stays && slices.Contains(reported[id].Frontends, a) })
		if len(gone) > 0 {
			owners, addrs = append(owners, id), append(addrs, gone...)
		}
	}
	kept := s.frontendAddrs()
	for _, m := range next {
		kept = append(kept, m.Frontends...)
	}
	return owners, slices.DeleteFunc(addrs, func(a netip.Addr) bool { return slices.Contains(kept, a) })
}

// listPeers returns the hosts that the parts must know. A host that is dead counts only while its addresses are taken
// over, because the connections to those frontends go on.
func listPeers(out *cluster.Output) (peers map[string]reports.Member, dead map[string]bool) {
	peers, dead = make(map[string]reports.Member, len(out.Peers)), make(map[string]bool)
	for i := range out.Peers {
		switch p := &out.Peers[i]; {
		case p.State < cluster.Dead:
			peers[p.ID] = *p.Member
		case p.HasStandby:
			peers[p.ID], dead[p.ID] = *p.Member, true
		}
	}
	return peers, dead
}

// sameWiring reports whether the parts need no update when a peer changes from a to b. A restart needs
// none: if only the router restarted, the flows continue; if the host rebooted, its kernel resets them.
func sameWiring(a, b reports.Member) bool {
	sameService := func(x, y reports.ServiceReport) bool {
		return x.ID == y.ID && x.Full == y.Full && slices.Equal(x.Frontends, y.Frontends)
	}
	return a.Node == b.Node && slices.Equal(a.Frontends, b.Frontends) && slices.EqualFunc(a.Services, b.Services, sameService)
}
