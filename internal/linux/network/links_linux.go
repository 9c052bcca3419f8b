package network

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// An attachment says where one of this host's addresses is, or was last. It outlasts the address, so that a new lease
// or a restart of an interface does not make all peers off-link.
type attachment struct {
	network netip.Prefix // the zero Prefix if it is on none
	name    string       // of the interface
	kind    string       // of the interface, such as "bond"
}

// SetFrontends implements Stack.
func (h *Host) SetFrontends(addrs []netip.Addr) {
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	if !slices.Equal(addrs, h.frontends) {
		h.frontends = slices.Clone(addrs)
		h.markStale()
	}
}

// OnLinkPrefix implements Links.
func (h *Host) OnLinkPrefix(a netip.Addr) netip.Prefix {
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	return h.attachmentOf(a).network
}

// HasBridge implements Links.
func (h *Host) HasBridge() bool {
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	return slices.ContainsFunc(h.frontends, func(a netip.Addr) bool { return h.networks[a].kind == "bridge" })
}

// HasPrivateLink implements Links.
func (h *Host) HasPrivateLink(frontends []netip.Addr) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	cardOf := func(a netip.Addr) int { // 0 if it is unknown
		link, err := h.interfaceOf(interfaceAddr(a, h.cfg.Node))
		if err != nil {
			return 0
		}
		return cmp.Or(parentOf(link), link.Attrs().Index)
	}
	if h.cacheOwnAddrs() != nil {
		return false
	}
	// The clients of an address on lo arrive by the interfaces that the operator has listed.
	isListed := slices.ContainsFunc(h.interfaces, func(c Interface) bool { return c.Node && c.Clients })
	forPeers := cardOf(h.cfg.Node)
	return !slices.ContainsFunc(frontends, func(a netip.Addr) bool {
		card := cardOf(a)
		return card == forPeers || (card == 0 && isListed)
	})
}

// attachmentOf returns the network that contains an address. Of overlapping networks it returns the smallest, as
// routing would. The caller holds proxyMu.
func (h *Host) attachmentOf(a netip.Addr) (best attachment) {
	for _, own := range h.frontends {
		if at := h.networks[own]; at.network.Contains(a.Unmap()) && at.network.Bits() > best.network.Bits() {
			best = at
		}
	}
	return best
}

// listLinks returns the interfaces that can have neighbours, by index, and all addresses.
func (h *Host) listLinks() (map[int]netlink.Link, []netlink.Addr, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, nil, os.ErrClosed
	}
	all, err := h.nl.LinkList()
	if err != nil {
		return nil, nil, fmt.Errorf("list interfaces: %w", err)
	}
	links := map[int]netlink.Link{}
	for _, link := range all {
		if link.Attrs().Flags&net.FlagBroadcast != 0 {
			links[link.Attrs().Index] = link
		}
	}
	addrs, err := nlconn.RetryDump(func() ([]netlink.Addr, error) { return h.nl.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return nil, nil, fmt.Errorf("list addresses: %w", err)
	}
	return links, addrs, nil
}

// findAttachments returns where the frontends are, or else were before. It leaves out those that are routed here, or
// come later. The caller holds proxyMu.
func (h *Host) findAttachments(links map[int]netlink.Link, addrs []netlink.Addr) map[netip.Addr]attachment {
	holders := make(map[netip.Addr][]netlink.Link)
	for _, a := range addrs {
		if link := links[a.LinkIndex]; link != nil {
			holders[addrOf(&a)] = append(holders[addrOf(&a)], link)
		}
	}
	found := make(map[netip.Addr]attachment)
	for _, frontend := range h.frontends {
		h.nl.sortHolders(frontend, holders[frontend])
		if was, isKnown := h.networks[frontend]; isKnown {
			found[frontend] = was
		}
	}
	for _, a := range addrs {
		link := links[a.LinkIndex]
		p, _ := netip.ParsePrefix(a.IPNet.String())
		if link == nil || !slices.Contains(h.frontends, p.Addr()) || link != holders[p.Addr()][0] {
			continue
		}
		at := attachment{name: link.Attrs().Name, kind: link.Type(), network: p.Masked()}
		if p.IsSingleIP() {
			at.network = h.findNetworkAround(p.Addr(), link)
		}
		if was := found[p.Addr()]; !at.network.IsValid() && was.name == at.name {
			at.network = was.network // The routes vanish while the interface is down.
		}
		found[p.Addr()] = at
	}
	return found
}

// findNetworkAround returns the network of an address that has no prefix of its own, or the zero Prefix. That is the
// on-link route of its interface which covers it. A macvlan is on its parent's networks, too.
func (h *Host) findNetworkAround(single netip.Addr, link netlink.Link) netip.Prefix {
	attrs := link.Attrs()
	if attrs.Flags&net.FlagLoopback != 0 {
		return netip.Prefix{}
	}
	interfaces := []int{attrs.Index}
	if link.Type() == "macvlan" && attrs.NetNsID < 0 {
		interfaces = append(interfaces, attrs.ParentIndex)
	}
	for _, index := range interfaces {
		for network, r := range h.nl.routesAround(single, index) {
			isOnLink := r.LinkIndex == index && r.Gw == nil && r.Via == nil
			if isOnLink && network.Bits() > 0 {
				return network
			}
		}
	}
	return netip.Prefix{}
}
