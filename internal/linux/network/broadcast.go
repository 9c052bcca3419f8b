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
	zeroBits := ^binary.BigEndian.Uint32(a.AsSlice())
	if zeroBits == 0 { // 255.255.255.255
		return true
	}
	return slices.ContainsFunc(networks, func(p netip.Prefix) bool {
		hasBroadcast := p.Bits() < 31 // RFC 3021
		if !hasBroadcast || !p.Contains(a) {
			return false
		}
		zeroHostBits := zeroBits << p.Bits()
		return zeroHostBits == 0
	})
}
