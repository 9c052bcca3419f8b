package network

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/gateway"
)

// FindAddrs returns this host's main address of each family, IPv4 first, in a place: on the interface with that
// name, within the network with that prefix, or, if place is empty, where the default route begins. It returns at
// least one, or an error that says why there is none. It looks at the calling thread's namespace.
//
// The result must not change at the next start. So temporary addresses do not count, and those that look as if
// VRRP had added them come last.
func FindAddrs(place string) (found []netip.Addr, err error) {
	nl := new(netlink.Handle) // opens a socket for each request
	all, err := nl.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return nil, fmt.Errorf("list this host's addresses: %w", err)
	}
	all = slices.DeleteFunc(all, func(a netlink.Addr) bool {
		isTemporary := addrOf(&a).Is6() && a.Flags&unix.IFA_F_TEMPORARY != 0 // in IPv4 that bit means secondary
		return !addrOf(&a).IsGlobalUnicast() || isTemporary || a.Flags&unix.IFA_F_DADFAILED != 0
	})
	slices.SortStableFunc(all, compareAddrs)
	matches, noMatch, err := matchPlace(nl, place, all)
	if err != nil {
		return nil, err
	}
	for _, is4 := range []bool{true, false} {
		isWanted := func(a netlink.Addr) bool { return addrOf(&a).Is4() == is4 && matches(&a) }
		if i := slices.IndexFunc(all, isWanted); i >= 0 {
			found = append(found, addrOf(&all[i]))
		}
	}
	if len(found) == 0 {
		return nil, errors.New(noMatch)
	}
	return found, nil
}

func addrOf(a *netlink.Addr) netip.Addr {
	addr, _ := netip.AddrFromSlice(a.IP)
	return addr.Unmap()
}

// compareAddrs puts secondary and deprecated addresses last, and before them those without a network. Otherwise IPv4
// addresses keep the order in which they were added. The kernel lists IPv6 addresses newest first, so they are sorted.
func compareAddrs(a, b netlink.Addr) int {
	rank := func(a *netlink.Addr) int {
		if a.Flags&(unix.IFA_F_SECONDARY|unix.IFA_F_DEPRECATED) != 0 {
			return 2
		}
		if ones, bits := a.Mask.Size(); ones == bits {
			return 1
		}
		return 0
	}
	order := func(a *netlink.Addr) (zero netip.Addr) {
		if addrOf(a).Is4() {
			return zero
		}
		return addrOf(a)
	}
	return cmp.Or(rank(&a)-rank(&b), order(&a).Compare(order(&b)))
}

// matchPlace returns a function that tells whether an address is in a place, and what to say if none is.
func matchPlace(nl *netlink.Handle, place string, all []netlink.Addr) (matches func(*netlink.Addr) bool, noMatch string, err error) {
	if network, err := netip.ParsePrefix(place); err == nil {
		matches = func(a *netlink.Addr) bool { return network.Contains(addrOf(a)) }
		return matches, "this host has no address in that network", nil
	}
	if place != "" {
		link, err := threadHandle.LinkByName(place)
		if err != nil {
			return nil, "", errors.New("this host has no such interface")
		}
		matches = func(a *netlink.Addr) bool { return a.LinkIndex == link.Attrs().Index }
		return matches, "that interface has no address", nil
	}
	routes, err := gateway.DefaultRoutes(nl)
	var sources []netip.Addr
	for _, r := range routes {
		sources = append(sources, sourceOf(&r, all))
	}
	matches = func(a *netlink.Addr) bool { return slices.Contains(sources, addrOf(a)) }
	return matches, "this host has no default route with an address", err
}

// sourceOf returns the address that a route names, or else one of its interface, if possible on the gateway's network.
func sourceOf(r *gateway.Route, all []netlink.Addr) netip.Addr {
	for _, fits := range []func(a *netlink.Addr) bool{
		func(a *netlink.Addr) bool { return addrOf(a) == r.Source },
		func(a *netlink.Addr) bool { return a.LinkIndex == r.Interface && a.Contains(r.Addr.AsSlice()) },
		func(a *netlink.Addr) bool { return a.LinkIndex == r.Interface },
	} {
		isWanted := func(a netlink.Addr) bool { return addrOf(&a).Is6() == r.IPv6 && fits(&a) }
		if i := slices.IndexFunc(all, isWanted); i >= 0 {
			return addrOf(&all[i])
		}
	}
	return netip.Addr{}
}
