package spec

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/resolve"
)

// MaxPeers limits the hosts that this one knows. The kernel's maps have room for 4096.
const MaxPeers = 3072

// PeerNames returns the DNS names in Peers. It returns nil if Transport is set, since a Transport looks them up by
// itself.
func (sp *Spec) PeerNames() (names []string) {
	for _, peer := range sp.Peers {
		if _, name, _ := resolve.ParsePeer(peer, sp.ReportPort); name != "" && sp.Transport == nil {
			names = append(names, name)
		}
	}
	return names
}

// ListedPeers returns the literal addresses in Peers, and the addresses to which its DNS names were last resolved. Of
// the resolved addresses it keeps only unicast ones that are not loopback addresses.
func (sp *Spec) ListedPeers(names *resolve.Cache) (list []netip.AddrPort) {
	for _, peer := range sp.Peers {
		addr, name, _ := resolve.ParsePeer(peer, sp.ReportPort) // it was validated
		if name == "" {
			list = append(list, addr)
			continue
		}
		for _, a := range names.Addrs(name) {
			canBePeer := frontends.IsUnicast(a) && !a.IsLoopback() // A host's own name often leads to a loopback address.
			to := netip.AddrPortFrom(a, sp.ReportPort)
			if canBePeer && !slices.Contains(list, to) {
				list = append(list, to)
			}
		}
	}
	return list
}

// ReportTargets returns the destinations of reports.
func (sp *Spec) ReportTargets(names *resolve.Cache) []netip.AddrPort {
	return resolve.Targets(sp.ListedPeers(names), netip.AddrPortFrom(sp.Addr, sp.ReportPort))
}
