package node

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
)

var errNotHere = errors.New("not on any interface of this host")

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
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(addrs, func(a net.Addr) bool { return isAddr(a, addr) }) {
			return &all[i], nil
		}
	}
	return nil, fmt.Errorf("Addr %v is %w: give one of its own addresses", addr, errNotHere)
}

func isAddr(a net.Addr, addr netip.Addr) bool {
	n, ok := a.(*net.IPNet)
	if !ok {
		return false
	}
	ip, _ := netip.AddrFromSlice(n.IP)
	return ip.Unmap() == addr
}
