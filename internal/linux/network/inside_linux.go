package network

import (
	"errors"
	"net/netip"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/gateway"
	"github.com/carom-dpr/carom/internal/linux/nlconn"
	"github.com/carom-dpr/carom/internal/linux/syserr"
)

// maxListedRoutes is how many routes of each family Inside reads. A host may have a million.
const maxListedRoutes = 8192

// Inside implements Addrs. While Watch runs, it asks the kernel only after a change.
func (h *Host) Inside() []netip.Prefix {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.cache.knowsInside && h.cache.watching {
		return h.cache.inside
	}
	if err := h.cacheOwnAddrs(); err != nil {
		return h.cache.inside // the next call tries again
	}
	var inside []netip.Prefix
	for index, networks := range h.cache.networks {
		for _, p := range networks {
			if !p.Addr().IsGlobalUnicast() {
				continue
			}
			inside = append(inside, netip.PrefixFrom(p.Addr(), p.Addr().BitLen()))
			// These networks have routes, too, which a long table may hide.
			if h.isBehind(p.Masked(), index, netip.Addr{}) {
				inside = append(inside, p.Masked())
			}
		}
	}
	for _, family := range []uint8{unix.AF_INET, unix.AF_INET6} {
		err := h.readFirstRoutes(family, func(route syscall.NetlinkMessage) {
			if network, isBehind := h.parseRouteBehind(route); isBehind {
				inside = append(inside, network)
			}
		})
		if err != nil {
			return h.cache.inside // the next call tries again
		}
	}
	h.cache.inside = inside
	h.cache.knowsInside = true
	return inside
}

// isBehind reports whether a route leads to a network behind this host: it ends on an interface that is not for clients or
// peers, or it leaves by one on which replies are not translated. nextHop is zero if the route has none. The caller holds mu.
func (h *Host) isBehind(network netip.Prefix, index int, nextHop netip.Addr) bool {
	isCaptured := slices.Contains(*h.indexes.Load(), index)
	if isCaptured || index == 0 || index == h.loopback || network.Bits() <= gateway.MaxDefaultBits {
		return false
	}
	// A second card on the hosts' own network leads to no other clients than the first.
	isOwnNetwork := network.Contains(h.cfg.Node) || slices.ContainsFunc(h.cfg.Frontends, network.Contains)
	if isOwnNetwork || !network.Addr().IsGlobalUnicast() {
		return false
	}
	_, isOwn := h.cache.holders[nextHop] // Cilium routes its pods through an address of the host.
	return !nextHop.IsValid() || isOwn || !slices.Contains(h.cache.indexes, index)
}

// parseRouteBehind returns the network of a message about a route of the main table, if isBehind holds for it. The caller
// holds mu.
func (h *Host) parseRouteBehind(msg syscall.NetlinkMessage) (network netip.Prefix, isBehind bool) {
	if msg.Header.Type != unix.RTM_NEWROUTE && msg.Header.Type != unix.RTM_DELROUTE {
		return network, false
	}
	route := nl.DeserializeRtMsg(msg.Data)
	attrs, err := syscall.ParseNetlinkRouteAttr(&msg)
	if err != nil || route.Table != unix.RT_TABLE_MAIN || route.Type != unix.RTN_UNICAST || route.Flags&unix.RTM_F_CLONED != 0 {
		return network, false
	}
	var destination, nextHop netip.Addr
	var index int
	for _, a := range attrs {
		switch a.Attr.Type {
		case unix.RTA_DST:
			destination, _ = netip.AddrFromSlice(a.Value)
		case unix.RTA_GATEWAY:
			nextHop, _ = netip.AddrFromSlice(a.Value)
		case unix.RTA_VIA:
			const familyLen = 2
			nextHop, _ = netip.AddrFromSlice(a.Value[familyLen:])
		case unix.RTA_OIF:
			index = int(nl.NativeEndian().Uint32(a.Value))
		}
	}
	network = netip.PrefixFrom(destination, int(route.Dst_len))
	return network, h.isBehind(network, index, nextHop)
}

// changesInside reports whether a notification may change the result of Inside. The caller holds mu.
func (h *Host) changesInside(msg syscall.NetlinkMessage) bool {
	_, isBehind := h.parseRouteBehind(msg)
	return isBehind || msg.Header.Type == unix.RTM_DELLINK // The kernel removes that interface's IPv4 routes silently.
}

// readFirstRoutes passes up to maxListedRoutes routes to visit. It has a socket of its own, since only closing that ends a
// listing early.
func (h *Host) readFirstRoutes(family uint8, visit func(syscall.NetlinkMessage)) error {
	var conn *nlconn.Conn
	if err := h.InNamespace(func() (err error) {
		conn, err = nlconn.Dial(unix.NETLINK_ROUTE)
		return err
	}); err != nil {
		return err
	}
	defer conn.Close()
	head := nl.RtMsg{RtMsg: unix.RtMsg{Family: family}}
	request := nlconn.Message{Kind: unix.RTM_GETROUTE, Flags: unix.NLM_F_DUMP, Body: head.Serialize()}
	var count int
	err := conn.Exchange([]nlconn.Message{request}, nlconn.Slow, func(_ int, m nlconn.Message) error {
		if m.Kind == unix.NLMSG_ERROR {
			return errors.New("the kernel lists no routes")
		}
		if m.IsEnd() {
			return nil
		}
		visit(syscall.NetlinkMessage{Header: syscall.NlMsghdr{Type: m.Kind}, Data: m.Body})
		if count++; count == maxListedRoutes {
			return nlconn.ErrEnough
		}
		return nil
	})
	return syserr.Ignore(err, nlconn.ErrEnough)
}
