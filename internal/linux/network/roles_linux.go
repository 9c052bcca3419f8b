package network

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
)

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
		if h.isVacated(a) {
			continue
		}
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

// findFurtherCards returns the names of the cards on which packets for the anchors' addresses may arrive, too. These are
// all that have such an address, as both do while it moves. By default Linux also answers ARP on each card on the address's
// network, and on the parent of a macvlan. These count unless the operator's list leaves them out.
func (h *Host) findFurtherCards() (names []string, _ error) {
	for _, a := range h.anchors {
		if !a.clients {
			continue
		}
		holders, err := h.listOnlyHolders(a.addr)
		if err != nil {
			return nil, err
		}
		var indexes []int
		if len(h.cfg.Interfaces) == 0 {
			indexes = h.listAnswering(a.addr)
		}
		indexes = append(indexes, indexesOf(holders)...)
		for _, holder := range holders {
			switch answers, err := h.parentAnswers(holder); {
			case err != nil && !isGone(err):
				return nil, fmt.Errorf("parent of %s: %w", holder.Attrs().Name, err)
			case answers && a.addr.Is4():
				indexes = append(indexes, parentOf(holder))
			}
		}
		for _, index := range indexes {
			link, err := h.cachedLink(index)
			if err == nil {
				link, err = h.receiverOf(link)
			}
			switch {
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

// parentAnswers reports whether an interface is a macvlan whose clients may arrive on its parent instead.
//
// Limit: new clients that arrive at the parent are not balanced. The sysctl net.ipv4.conf.all.arp_ignore=1 keeps the
// parent from answering ARP for the macvlan's address.
func (h *Host) parentAnswers(link netlink.Link) (bool, error) {
	isParent := func(a anchor) bool { return a.given != "" && a.last.Index == parentOf(link) }
	isOmitted := len(h.cfg.Interfaces) > 0 && !slices.ContainsFunc(h.anchors, isParent)
	if link.Type() != "macvlan" || parentOf(link) == 0 || isOmitted {
		return false, nil
	}
	parent, err := h.cachedLink(parentOf(link))
	// With the same MAC address, both would see the same packets.
	return err == nil && !slices.Equal(parent.Attrs().HardwareAddr, link.Attrs().HardwareAddr), err
}

// listAnswering returns the indexes of the interfaces that have another address of an IPv4 address's network. IPv6 answers
// only where the address is. The caller holds mu, and has cached the addresses.
//
// Limit: a card with another netmask counts as on another network. If the gateway begins to send to it, redirected UDP
// flows move to the entry host, and redirected TCP connections break unless Interfaces lists both cards. So all cards
// in one network need the same mask.
func (h *Host) listAnswering(a netip.Addr) []int {
	// A network that only overlaps is another one. But an address may have none of its own, as a /32 on a dummy.
	var home []netip.Prefix
	for _, index := range h.cache.holders[a] {
		for _, network := range h.cache.networks[index] {
			if network.Contains(a) && !network.IsSingleIP() {
				home = append(home, network.Masked())
			}
		}
	}
	answers := func(other netip.Prefix) bool {
		isSame := len(home) == 0 || slices.Contains(home, other.Masked())
		return a.Is4() && other.Addr() != a && other.Contains(a) && isSame
	}
	indexes := slices.Sorted(maps.Keys(h.cache.networks))
	return slices.DeleteFunc(indexes, func(index int) bool { return !slices.ContainsFunc(h.cache.networks[index], answers) })
}

func isCard(link netlink.Link) bool { return canReceive(link) && link.Attrs().EncapType == "ether" }
