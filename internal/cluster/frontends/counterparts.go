package frontends

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/packet/subnet"
)

// A host serves a redirected flow at its own counterpart of the frontend: the address with the same service, family and
// position. Both hosts find it from the same reports, so a flow is redirected only to a host that will serve it.
//
// Hosts may also share a frontend, as behind ECMP. Redirected packets for it must use the tunnel, or the peer would take
// them for a client's and place the flow again. The peer's replies go straight to the client: their source is the shared
// address, which does not say which host is the entry host.

// Counterparts pairs each frontend of a peer with the address at which this host serves that frontend's flows, for each
// service that both hosts offer. It leaves out the frontends that FilterPeers has removed from m.Frontends, and those
// for which this host has no corresponding address.
func (o *Own) Counterparts(m *reports.Member) (list []dpr.Counterpart) {
	for service := range o.Offered {
		report := FindService(m, service.Name)
		if report == nil {
			continue
		}
		ours := o.AsReported(service.Addrs)
		for _, a := range report.Frontends {
			mayClaim := slices.Contains(m.Frontends, a) // FilterPeers has removed what the peer may not claim
			if own, ok := subnet.Counterpart(a, report.Frontends, ours); ok && mayClaim {
				list = append(list, dpr.Counterpart{Service: service.Name, Frontend: a, Local: own})
			}
		}
	}
	return list
}

// Shared returns this host's frontends that a peer has, too.
func (o *Own) Shared(m *reports.Member) []netip.Addr {
	return slices.DeleteFunc(o.AsReported(o.Addrs()), func(a netip.Addr) bool { return !PeerHas(m, a) })
}

// PeerHas reports whether a peer offers any service at an address.
func PeerHas(m *reports.Member, a netip.Addr) bool {
	listsAddr := func(r reports.ServiceReport) bool { return slices.Contains(r.Frontends, a) }
	return !a.IsUnspecified() && slices.ContainsFunc(m.Services, listsAddr)
}

// FindService returns what a member says about a service, or nil if it does not have it.
func FindService(m *reports.Member, service string) *reports.ServiceReport {
	id := reports.HashService(service)
	for i := range m.Services {
		if m.Services[i].ID == id {
			return &m.Services[i]
		}
	}
	return nil
}

// LacksCounterpart reports whether the peer m has no address at which it could serve a flow that was dialled at a.
// frontends are the entry host's addresses for the service, and peer is m's report of that service. If m has a itself,
// for any service, then a is the only possible counterpart, so m must offer this service at a.
func LacksCounterpart(a netip.Addr, frontends []netip.Addr, m *reports.Member, peer *reports.ServiceReport) bool {
	if PeerHas(m, a) {
		return !slices.Contains(peer.Frontends, a)
	}
	_, ok := subnet.Counterpart(a, frontends, peer.Frontends)
	return !ok
}
