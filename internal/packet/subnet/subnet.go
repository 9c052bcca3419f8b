// Package subnet lets one address stand for a whole /64: the IPv6 address whose lower 64
// bits are 0. No host has it, since it belongs to the network's routers (RFC 4291, section
// 2.6.1).
package subnet

import (
	"net/netip"
	"slices"
)

// Of returns the address that stands for an address's /64. For IPv4 it returns the address
// itself.
func Of(a netip.Addr) netip.Addr {
	if a.Unmap().Is4() {
		return a
	}
	b := a.As16()
	clear(b[8:])
	return netip.AddrFrom16(b)
}

// Is reports whether an address stands for its /64.
func Is(a netip.Addr) bool { return a.Is6() && a == Of(a) && !a.Is4In6() }

// Covers reports whether a is b, or stands for b's /64. IPv4 may be mapped into IPv6.
func Covers(a, b netip.Addr) bool {
	a, b = a.Unmap(), b.Unmap()
	return a == b || a == Of(b)
}

// Covered reports whether a list has an address or its /64.
func Covered(list []netip.Addr, a netip.Addr) bool {
	return slices.ContainsFunc(list, func(b netip.Addr) bool { return Covers(b, a) })
}

// WithInterfaceID returns the address itself or, if it stands for a /64, the address there with the
// lower half of another one.
func WithInterfaceID(of, like netip.Addr) netip.Addr {
	if !Is(of) {
		return of
	}
	a, b := of.As16(), like.As16()
	copy(a[8:], b[8:])
	return netip.AddrFrom16(a)
}
