package reports

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
)

// A Source chooses the address from which reports leave a socket that is bound to none. That is the host's node address,
// as for the tunnel, since firewalls may list the hosts. The kernel would prefer others, such as one from SLAAC.
type Source struct {
	node netip.Addr
	// otherNetworks are this host's networks without its node address. The kernel chooses for a peer that is listed by an
	// address there, whose reverse path filter may drop any other source.
	otherNetworks []netip.Prefix
}

// NewSource returns the Source of a host with this node address, in the network namespace of the calling thread.
func NewSource(node netip.Addr) (Source, error) {
	s := Source{node: node}
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		return s, fmt.Errorf("list this host's addresses: %w", err)
	}
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && !p.Contains(node) {
			s.otherNetworks = append(s.otherNetworks, p)
		}
	}
	return s, nil
}

// For returns the source address for a destination, or the zero Addr if the kernel is to choose.
func (s Source) For(to netip.Addr) netip.Addr {
	to = to.Unmap().WithZone("")
	isElsewhere := slices.ContainsFunc(s.otherNetworks, func(p netip.Prefix) bool { return p.Contains(to) })
	if isElsewhere || to.Is4() != s.node.Is4() {
		return netip.Addr{}
	}
	return s.node
}
