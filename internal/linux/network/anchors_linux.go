package network

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
)

// An anchor is the reason why an interface is one for clients or peers: the operator has named it, or it has an address.
// The reason stays, but a card may return under another main name, and an address may move, as to a bridge.
type anchor struct {
	given         string     // the operator's name for it, or ""
	addr          netip.Addr // if no name is given
	origin        string     // the given name of the interface on which addr was found, or ""
	clients, node bool
	isAway        bool               // addr was on no interface at the last look
	last          *netlink.LinkAttrs // of the interface, when it was last found
}

// followInterfaces finds the anchors' interfaces, and gives all interfaces their roles. So an address may move from a card
// to a bridge, bond, macvlan or VLAN, and back, while the router runs.
func (h *Host) followInterfaces() error {
	h.proxyMu.Lock()
	frontends := h.frontends
	h.proxyMu.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.cacheOwnAddrs(); err != nil {
		return err
	}
	for i := range h.anchors {
		h.anchors[i].isAway = h.anchors[i].given == "" && len(h.cache.holders[h.anchors[i].addr]) == 0
		link, err := h.locate(h.anchors[i])
		if err == nil {
			link, err = h.receiverOf(link)
		}
		switch {
		case isGone(err): // It is waited for under its last name.
		case err != nil:
			return fmt.Errorf("interface %s: %w", h.anchors[i].last.Name, err)
		case canReceive(link):
			h.anchors[i].last = link.Attrs()
		}
	}
	for _, a := range frontends {
		if err := h.anchorFrontend(a); err != nil {
			return err
		}
	}
	return h.assignRoles()
}

// locate returns an anchor's interface. An address that is on none leaves its anchor where it is, since addresses come and
// go, as with DHCP and VRRP. The caller holds mu, and has cached the addresses.
func (h *Host) locate(a anchor) (netlink.Link, error) {
	if a.given != "" {
		return h.nl.LinkByName(a.given)
	}
	holders, err := h.listOnlyHolders(a.addr)
	if err != nil {
		return nil, err
	}
	link, err := h.nl.LinkByIndex(a.last.Index)
	switch {
	case len(holders) > 0 && (isGone(err) || h.attracts(holders[0], a)):
		return holders[0], nil
	case slices.Contains(h.cache.holders[a.addr], a.last.Index):
	case a.origin != "" && isGone(err):
		return h.nl.LinkByName(a.origin)
	case len(holders) == 0 && len(h.cache.holders[a.addr]) == 1 && !h.hasAddrs(a.last.Index):
		// For a dummy's address, the default route decides.
		if successor, err := h.interfaceOf(a.addr); err == nil && isCard(successor) {
			return successor, nil
		}
	}
	return link, err
}

// attracts reports whether an anchor leaves its interface for the first holder of its address. It does not for a mere
// borrower, which is all that is left while a card renews its lease. A tunnel needs a default route, since BPF cannot use one.
func (h *Host) attracts(holder netlink.Link, a anchor) bool {
	if holder.Attrs().Index == a.last.Index {
		return false
	}
	least := rankDeadCard
	if !isCard(holder) {
		least = rankDefaultRoute
	}
	return h.nl.rankHolder(a.addr, holder) >= least
}

// listOnlyHolders is holdersOf, but returns none for a virtual address. Such an address stays on lo or a
// dummy, while VRRP adds it to other interfaces and takes it away. The caller holds mu, and has cached the addresses.
func (h *Host) listOnlyHolders(a netip.Addr) ([]netlink.Link, error) {
	links, err := h.holdersOf(a)
	if slices.ContainsFunc(links, func(link netlink.Link) bool { return !canReceive(link) }) {
		return nil, err
	}
	return links, err
}

// receiverOf returns the interface on which the stack sees the packets that arrive by one. For a port of a bridge or a
// bond, that is its master. The caller holds mu.
//
// Limit: with interfaces in a VRF, the router does not start, or its probes fail. No message names that cause.
func (h *Host) receiverOf(link netlink.Link) (netlink.Link, error) {
	if link.Attrs().MasterIndex == 0 {
		return link, nil
	}
	master, err := h.nl.LinkByIndex(link.Attrs().MasterIndex)
	switch {
	case err != nil:
		return nil, err
	case hasPorts(master): // A VRF is a master, too.
		return h.receiverOf(master)
	}
	return link, nil
}

// anchorFrontend makes the router follow an address that is on an interface for clients: one that the operator has named,
// or one to which a reload has added a service. A card without addresses, whose packets are all for the macvlan or VLAN on
// top of it, counts as having theirs. The caller holds mu, and has cached the addresses.
func (h *Host) anchorFrontend(addr netip.Addr) error {
	addr = interfaceAddr(addr, h.cfg.Node)
	if slices.ContainsFunc(h.anchors, func(a anchor) bool { return a.addr == addr && a.clients }) {
		return nil
	}
	holders, err := h.listOnlyHolders(addr)
	if err != nil {
		return err
	}
	for _, holder := range holders {
		i := slices.IndexFunc(h.anchors, func(a anchor) bool {
			isBareParent := parentOf(holder) == a.last.Index && !h.hasAddrs(a.last.Index)
			return a.clients && (a.last.Index == holder.Attrs().Index || isBareParent)
		})
		if i >= 0 {
			h.anchors = append(h.anchors, anchor{addr: addr, origin: h.anchors[i].given, clients: true, last: holder.Attrs()})
			break
		}
	}
	return nil
}

// isVacated reports whether a named interface has lost all its addresses, and the router has followed one of them. The
// caller holds mu, and has cached the addresses.
func (h *Host) isVacated(named anchor) bool {
	hasLeft := func(a anchor) bool { return a.origin == named.given && a.last.Index != named.last.Index }
	return named.given != "" && !h.hasAddrs(named.last.Index) && slices.ContainsFunc(h.anchors, hasLeft)
}

// hasAddrs reports whether an interface has other addresses than link-local ones. The caller holds mu, and has cached them.
func (h *Host) hasAddrs(index int) bool {
	return slices.ContainsFunc(h.cache.networks[index], func(p netip.Prefix) bool { return p.Addr().IsGlobalUnicast() })
}
