package network

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
)

// An anchor is the reason why an interface is one for clients or peers: the operator has named it, or it has an address.
// The reason stays, but a card may return under another main name.
type anchor struct {
	given         string     // the operator's name for it, or ""
	addr          netip.Addr // if no name is given
	clients, node bool
	last          *netlink.LinkAttrs // of the interface, when it was last found
}

// followInterfaces finds the interfaces for clients and peers again.
func (h *Host) followInterfaces() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.cacheOwnAddrs(); err != nil {
		return err
	}
	for i := range h.anchors {
		switch link, err := h.locate(h.anchors[i]); {
		case isGone(err): // It is waited for under its last name.
		case err != nil:
			return fmt.Errorf("interface %s: %w", h.anchors[i].last.Name, err)
		case canReceive(link):
			h.anchors[i].last = link.Attrs()
		}
	}
	return h.assignRoles()
}

// locate returns an anchor's interface. An address counts only once its interface is gone, since addresses come and go
// on several interfaces, as with VRRP. The caller holds mu.
func (h *Host) locate(a anchor) (netlink.Link, error) {
	if a.given != "" {
		return h.nl.LinkByName(a.given)
	}
	link, err := h.nl.LinkByIndex(a.last.Index)
	if index, has := h.cache.own[a.addr]; has && isGone(err) {
		return h.nl.LinkByIndex(index)
	}
	return link, err
}

// assignRoles makes the list of interfaces anew. Those that have lost their role become egress-only. The caller holds
// mu, and has cached the addresses.
func (h *Host) assignRoles() error {
	further, err := h.findFurtherCards()
	if err != nil {
		return err
	}
	former := h.interfaces
	h.interfaces = nil
	for _, a := range h.anchors {
		c := h.addInterface(a.last.Name)
		c.Clients = c.Clients || a.clients
		c.Node = c.Node || a.node
	}
	for _, name := range further {
		h.addInterface(name).Clients = true
	}
	for _, c := range former {
		h.addInterface(c.Name)
	}
	return nil
}

// findFurtherCards returns the names of the cards on the networks of the anchors' addresses. By default Linux answers ARP
// for an address on each of them, so its packets may arrive on any. The operator's list is left as it is.
func (h *Host) findFurtherCards() (names []string, _ error) {
	if len(h.cfg.Interfaces) > 0 {
		return nil, nil
	}
	for _, a := range h.anchors {
		for _, index := range h.listAnswering(a.addr) {
			switch link, err := h.cachedLink(index); {
			case isGone(err):
			case err != nil:
				return nil, fmt.Errorf("interface %d: %w", index, err)
			case isCard(link):
				names = append(names, link.Attrs().Name)
			}
		}
	}
	return names, nil
}

// listAnswering returns the indexes of the interfaces that have another address of an IPv4 address's network. IPv6 answers
// only where the address is. The caller holds mu, and has cached the addresses.
func (h *Host) listAnswering(a netip.Addr) []int {
	// A network that only overlaps is another one. But an address may have none of its own, as a /32 on a dummy.
	var home []netip.Prefix
	for other, network := range h.cache.prefixes {
		if network.Contains(a) && !network.IsSingleIP() && slices.Contains(h.cache.holders[a], h.cache.own[other]) {
			home = append(home, network.Masked())
		}
	}
	indexes := map[int]bool{}
	for other, network := range h.cache.prefixes {
		isSame := len(home) == 0 || slices.Contains(home, network.Masked())
		if a.Is4() && other != a && network.Contains(a) && isSame {
			indexes[h.cache.own[other]] = true
		}
	}
	return slices.Sorted(maps.Keys(indexes))
}

func isCard(link netlink.Link) bool { return canReceive(link) && link.Attrs().EncapType == "ether" }
