package node

import (
	"net/netip"
	"slices"

	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// Hosts may share a frontend, as behind ECMP. A peer cannot tell whether a packet for it comes from a client or
// from this host, and would decide again, unless it comes through the tunnel. The peer's replies go straight to
// the client, since they cannot name the entry host.

// peerHasFrontend reports whether a peer offers any service at an address.
func peerHasFrontend(m *loadinfo.Member, a netip.Addr) bool {
	return !a.IsUnspecified() && slices.ContainsFunc(m.Services, func(r loadinfo.ServiceReport) bool { return slices.Contains(r.Frontends, a) })
}

// listShared returns this host's frontends that a peer has, too.
func (o *ownAddrs) listShared(s *setup, m *loadinfo.Member) []netip.Addr {
	return slices.DeleteFunc(o.frontends(s.frontendAddrs()), func(a netip.Addr) bool { return !peerHasFrontend(m, a) })
}

// sharedMTUs returns the shared addresses, each with the least MTU of the tunnels to the peers that have it.
func (o *ownAddrs) sharedMTUs(s *setup, peers map[string]loadinfo.Member, routes map[string]route) map[netip.Addr]int {
	mtus := make(map[netip.Addr]int)
	for id, m := range peers {
		for _, a := range o.listShared(s, &m) {
			if least, known := mtus[a]; !known || routes[id].mtu < least {
				mtus[a] = routes[id].mtu
			}
		}
	}
	return mtus
}
