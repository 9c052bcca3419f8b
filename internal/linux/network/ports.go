package network

import (
	"net/netip"
	"slices"
)

// Overlaps reports whether a socket at an address would conflict with one of the others.
func Overlaps(at netip.AddrPort, others ...netip.AddrPort) bool {
	return slices.ContainsFunc(others, func(other netip.AddrPort) bool {
		a := at.Addr().Unmap()
		b := other.Addr().Unmap()
		addrsOverlap := a == b || a.IsUnspecified() || b.IsUnspecified()
		return at.Port() == other.Port() && addrsOverlap
	})
}
