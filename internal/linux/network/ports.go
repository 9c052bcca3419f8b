package network

import (
	"net/netip"
	"slices"
)

// Overlaps reports whether a socket at an address would conflict with one of the others.
func Overlaps(at netip.AddrPort, others ...netip.AddrPort) bool {
	return slices.ContainsFunc(others, func(other netip.AddrPort) bool {
		a, b := at.Addr().Unmap(), other.Addr().Unmap()
		return at.Port() == other.Port() && (a == b || a.IsUnspecified() || b.IsUnspecified())
	})
}
