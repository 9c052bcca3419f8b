package network

import (
	"cmp"
	"fmt"
	"iter"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/gateway"
)

// A rank says how likely the clients of an address are to arrive by an interface that has it. Unnumbered interfaces borrow
// a card's address, as a tunnel or a bridge for routed guests does, so an address may have several holders.
//
// The routes decide, since clients arrive where their replies leave. Prefix lengths do not: a card may have a /32 and an
// on-link gateway, while the guests' bridge has the whole network.
type rank int

const (
	rankLoopback     rank = iota
	rankBorrower          // a bridge or tunnel without any of the routes below
	rankDummy             // it stands for the interface with the default route; see interfaceOf
	rankDeadCard          // a card without a carrier, and without these routes
	rankCard              // a card whose routes may be yet to come
	rankNetwork           // the route to the neighbouring addresses leaves by it
	rankDefaultRoute      // a default route leaves by it, perhaps a spare one
	rankBothRoutes
)

// rankHolder asks the kernel for the rank of an interface that has an address. A lookup that fails counts as no route.
func (h *Handle) rankHolder(a netip.Addr, link netlink.Link) rank {
	switch {
	case link.Type() == "dummy":
		return rankDummy
	case !canReceive(link):
		return rankLoopback
	}
	attrs := link.Attrs()
	hasDefault := gateway.HasDefault(h.Handle, a, attrs.Index)
	var hasNetwork bool
	for _, r := range h.routesAround(a, 0) {
		hasNetwork = r.LinkIndex == attrs.Index
		break
	}
	switch {
	case hasDefault && hasNetwork:
		return rankBothRoutes
	case hasDefault:
		return rankDefaultRoute
	case hasNetwork:
		return rankNetwork
	case !isCard(link) || link.Type() == "bridge":
		return rankBorrower
	case attrs.RawFlags&unix.IFF_LOWER_UP == 0:
		return rankDeadCard
	}
	return rankCard
}

// sortHolders sorts the interfaces that have an address by rank, the highest first.
func (h *Handle) sortHolders(a netip.Addr, links []netlink.Link) {
	if len(links) < 2 {
		return
	}
	ranks := make(map[netlink.Link]rank, len(links))
	for _, link := range links {
		ranks[link] = h.rankHolder(a, link)
	}
	slices.SortStableFunc(links, func(x, y netlink.Link) int { return cmp.Compare(ranks[y], ranks[x]) })
}

// routesAround yields the routes that cover one of this host's addresses, with their networks, the narrowest first. An
// index other than 0 admits only those of that interface.
//
// A host may have a million routes, so they are not listed. The kernel is asked for the way to the addresses next to
// this one, some of which may be this host's own.
func (h *Handle) routesAround(a netip.Addr, index int) iter.Seq2[netip.Prefix, netlink.Route] {
	return func(yield func(netip.Prefix, netlink.Route) bool) {
		for bit := range 8 {
			neighbour := a.AsSlice()
			neighbour[len(neighbour)-1] ^= 1 << bit
			// This fails if there is no such route.
			routes, _ := h.RouteGetWithOptions(neighbour, &netlink.RouteGetOptions{OifIndex: index, FIBMatch: true})
			for _, r := range routes {
				network, _ := netip.ParsePrefix(r.Dst.String())
				if r.Type == unix.RTN_UNICAST && network.Contains(a) && !yield(network, r) {
					return
				}
			}
		}
	}
}

// holdersOf returns the interfaces that have an address, the highest rank first. Do not change the result. The caller
// holds mu, and has cached the addresses.
func (h *Host) holdersOf(a netip.Addr) ([]netlink.Link, error) {
	a = a.Unmap()
	links, isKnown := h.cache.ranked[a]
	if isKnown {
		return links, nil
	}
	for _, index := range h.cache.holders[a] {
		switch link, err := h.cachedLink(index); {
		case err == nil:
			links = append(links, link)
		case !isGone(err):
			return nil, fmt.Errorf("interface of %v: %w", a, err)
		}
	}
	h.nl.sortHolders(a, links)
	h.cache.ranked[a] = links
	return links, nil
}

// listHolders is holdersOf for a caller that does not hold mu. After an error it returns none.
func (h *Host) listHolders(a netip.Addr) []netlink.Link {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.cacheOwnAddrs() != nil {
		return nil
	}
	links, _ := h.holdersOf(a)
	return links
}

func indexesOf(links []netlink.Link) (indexes []int) {
	for _, link := range links {
		indexes = append(indexes, link.Attrs().Index)
	}
	return indexes
}
