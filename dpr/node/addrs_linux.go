package node

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
)

// interfaceOf finds an interface by name or, if name is empty, by address.
func interfaceOf(name string, addr netip.Addr) (*net.Interface, error) {
	if name != "" {
		ifi, err := net.InterfaceByName(name)
		if err != nil {
			return nil, fmt.Errorf("Interface %q: %w: give an interface of this host, or leave it empty to use the one with Addr", name, err)
		}
		return ifi, nil
	}
	all, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	for i := range all {
		addrs, err := all[i].Addrs()
		if err == nil && slices.ContainsFunc(addrs, func(a net.Addr) bool { return isAddr(a, addr) }) {
			return &all[i], nil
		}
	}
	return nil, fmt.Errorf("Addr %v is not on any interface of this host: give one of its own addresses", addr)
}

func isAddr(a net.Addr, addr netip.Addr) bool {
	n, ok := a.(*net.IPNet)
	if !ok {
		return false
	}
	ip, _ := netip.AddrFromSlice(n.IP)
	return ip.Unmap() == addr
}
