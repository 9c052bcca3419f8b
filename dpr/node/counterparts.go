package node

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// A host serves a redirected flow at its own counterpart of the frontend: the address with the same service, family and
// position. Both hosts find it from the same reports, so a flow is redirected only to a host that will serve it.

// findServiceReport returns what a member says about a service, or nil if it does not have it.
func findServiceReport(m *loadinfo.Member, service string) *loadinfo.ServiceReport {
	id := loadinfo.HashService(service)
	for i := range m.Services {
		if m.Services[i].ID == id {
			return &m.Services[i]
		}
	}
	return nil
}

// listCounterparts pairs a peer's addresses with this host's.
func (n *router) listCounterparts(s *setup, m *loadinfo.Member) (list []dpr.Counterpart) {
	for i := range s.Services {
		service := &s.Services[i]
		report := findServiceReport(m, service.Name)
		if report == nil {
			continue
		}
		ours := n.view.Load().own.frontends(service.Addrs)
		for _, a := range report.Frontends {
			mayClaim := slices.Contains(m.Frontends, a) // see filterPeers
			if own, ok := counterpartOf(a, report.Frontends, ours); ok && mayClaim {
				list = append(list, dpr.Counterpart{Service: service.Name, Frontend: a, Local: own})
			}
		}
	}
	return list
}

// lacksCounterpart reports whether a peer has no address that corresponds to one of a host's frontends. If the peer has
// that address itself, no other can stand for it.
func lacksCounterpart(a netip.Addr, frontends []netip.Addr, m *loadinfo.Member, peer *loadinfo.ServiceReport) bool {
	if peerHasFrontend(m, a) {
		return !slices.Contains(peer.Frontends, a)
	}
	_, ok := counterpartOf(a, frontends, peer.Frontends)
	return !ok
}

// listPaths returns a path for each of a service's addresses that this host has. Why is set if the peer's
// report rules it out; the others are to be probed. There are none if the peer lacks the service.
func (o *ownAddrs) listPaths(m *loadinfo.Member, service *Service) (paths []status.Path) {
	report := findServiceReport(m, service.Name)
	if report == nil {
		return nil
	}
	ours := o.frontends(service.Addrs)
	for _, a := range ours {
		if !a.IsUnspecified() {
			why := eligibility.CauseFromReport(a, lacksCounterpart(a, ours, m, report), report.Full).Why
			paths = append(paths, status.Path{Service: service.Name, Frontend: netip.AddrPortFrom(a, service.Port), Why: why})
		}
	}
	return paths
}

// addRuledOutPaths adds to a status the paths that the peers' reports rule out. A host that wants no
// connections needs none.
func (n *router) addRuledOutPaths(s *status.Status) {
	services := n.current.Load().Services
	for i := range s.Members {
		m := &s.Members[i]
		for j := range services {
			if report := findServiceReport(m, services[j].Name); m.Local || m.State != loadinfo.Up || report == nil || report.Weight == 0 {
				continue
			}
			for _, p := range n.view.Load().own.listPaths(m, &services[j]) {
				if p.Why != "" {
					s.Paths[m.ID] = append(s.Paths[m.ID], p)
				}
			}
		}
	}
}

// refreshOwnReport updates this host's report if it has lost or regained an address, or the ability to serve
// redirected flows. The caller holds mu.
func (n *router) refreshOwnReport() {
	stats, err := n.host.Datapath.Stats()
	s, wasFull, wasBlocked := n.current.Load(), n.tableFull, n.blocked
	addrsChanged := n.checkAddrs(s)
	n.tableFull, n.blocked = stats.Full || err != nil && wasFull, stats.Blocked != "" // the datapath logs the latter
	switch {
	case n.tableFull && !wasFull:
		n.cfg.Logger.Warn("the NAT table is full, so peers redirect nothing to this host; its own clients are served: raise max_flows", "event", "table-full")
	case !n.tableFull && wasFull:
		n.cfg.Logger.Info("the NAT table has room again", "event", "table-room")
	case !addrsChanged && n.blocked == wasBlocked:
		return
	}
	_ = n.publishSelf(s) // the setup was valid with all of its addresses
}

// counterpartOf returns the address in to that corresponds to an address in from: the one of the same family
// at the same position. Both lists are the reported frontends of one service. It fails if there is no
// such address, or if only one of the two stands for a /64.
func counterpartOf(a netip.Addr, from, to []netip.Addr) (counterpart netip.Addr, ok bool) {
	otherFamily := func(b netip.Addr) bool { return a.Is4() != b.Is4() }
	position := slices.Index(slices.DeleteFunc(slices.Clone(from), otherFamily), a)
	candidates := slices.DeleteFunc(slices.Clone(to), otherFamily)
	if position < 0 || position >= len(candidates) {
		return counterpart, false
	}
	b := candidates[position]
	if a.IsUnspecified() || b.IsUnspecified() || subnet.Is(a) != subnet.Is(b) {
		return counterpart, false
	}
	return b, true
}
