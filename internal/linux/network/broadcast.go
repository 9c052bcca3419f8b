package network

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// Prefixes returns the addresses of the calling thread's namespace, each with the length of its network's prefix.
func Prefixes() (list []netip.Prefix) {
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			list = append(list, p)
		}
	}
	return list
}

// IsBroadcast reports whether a is a broadcast address on one of the networks.
func IsBroadcast(a netip.Addr, networks []netip.Prefix) bool {
	if !a.Is4() {
		return false
	}
	host := binary.BigEndian.Uint32(a.AsSlice())
	return ^host == 0 || slices.ContainsFunc(networks, func(p netip.Prefix) bool {
		return p.Contains(a) && p.Bits() < 31 && ^host<<p.Bits() == 0
	})
}
