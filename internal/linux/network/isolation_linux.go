package network

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/carom-dpr/carom/internal/linux/gateway"
	"github.com/carom-dpr/carom/internal/linux/neighbour"
)

// gatewayTimeout is how long to wait for a gateway's reply.
const gatewayTimeout = 300 * time.Millisecond

// IsIsolated implements Gateways.
func (h *Host) IsIsolated(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, gatewayTimeout)
	defer cancel()
	gateways, _ := h.listGateways() // After an error there are none.
	for _, g := range gateways {
		if proxy := h.proxyOn(g.Interface); proxy != nil {
			if _, err := proxy.Resolve(ctx, g.Addr); err == nil {
				return false
			}
		}
	}
	return true
}

// HasNeighbour implements Gateways.
func (h *Host) HasNeighbour() bool {
	const wasHeard = netlink.NUD_REACHABLE | netlink.NUD_STALE | netlink.NUD_DELAY | netlink.NUD_PROBE
	h.mu.Lock()
	var entries []netlink.Neigh
	if !h.closed {
		entries, _ = h.nl.NeighList(0, netlink.FAMILY_ALL) // After an error there are none.
	}
	h.mu.Unlock()
	return slices.ContainsFunc(entries, func(n netlink.Neigh) bool {
		a, _ := netip.AddrFromSlice(n.IP)
		return n.State&wasHeard != 0 && h.OnLinkPrefix(a.Unmap()).IsValid()
	})
}

// IsGatewayElsewhere implements Gateways.
func (h *Host) IsGatewayElsewhere() bool {
	gateways, _ := h.listGateways() // After an error there are none.
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	for _, at := range h.networks {
		proxy := h.proxies[at.name]
		for _, g := range gateways {
			// Most IPv6 gateways are link-local, and so on every network of their interface.
			isLinkLocal := g.Addr.IsLinkLocalUnicast() && proxy != nil && proxy.Index() == g.Interface
			if isLinkLocal || at.network.Contains(g.Addr) {
				return false
			}
		}
	}
	return true
}

// noticeGateways tells RunProxies, which gets no notifications about routes, if the default gateways have changed. It
// says nothing otherwise, since RunProxies then lists all interfaces, and a host may have thousands.
func (h *Host) noticeGateways() {
	gateways, err := h.listGateways()
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	if err != nil || !slices.Equal(gateways, h.gateways) {
		h.markStale()
	}
}

// proxyOn returns the proxy on the interface with an index, or nil.
func (h *Host) proxyOn(index int) *neighbour.Proxy {
	h.proxyMu.Lock()
	defer h.proxyMu.Unlock()
	for _, proxy := range h.proxies {
		if proxy.Index() == index {
			return proxy
		}
	}
	return nil
}

// listGateways returns the default gateways for the family of the node address. It includes the spare ones on the
// interfaces for clients and peers.
func (h *Host) listGateways() ([]gateway.Gateway, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, os.ErrClosed
	}
	var indexes []int
	for _, c := range h.interfaces {
		if c.IsEgressOnly() {
			continue
		}
		switch link, err := h.nl.LinkByName(c.Name); {
		case err == nil:
			indexes = append(indexes, link.Attrs().Index)
		case !isGone(err):
			return nil, fmt.Errorf("interface %s: %w", c.Name, err)
		}
	}
	gateways, err := gateway.Defaults(h.nl.Handle, []netip.Addr{h.cfg.Node}, indexes)
	return slices.DeleteFunc(gateways, func(g gateway.Gateway) bool { return g.Addr.Is6() != h.cfg.Node.Is6() }), err
}
