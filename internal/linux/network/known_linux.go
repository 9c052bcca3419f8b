package network

import (
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/gateway"
)

// knowledge is what the kernel has said since its last notice that concerns the router. It also says which notices
// do: other programs may have a million routes and thousands of interfaces, and change them all the time.
type knowledge struct {
	// followed says that Follow reads the notices. Without them, nothing that is known may be used.
	followed bool
	own      map[netip.Addr]int        // see View; nil if unknown
	routes   map[netip.Addr]knownRoute // to all addresses that were asked about
	links    map[int]netlink.Link      // the interfaces of these routes, by index
	indexes  []int                     // of the interfaces that have an address or a default route
}

// A knownRoute may be used until a time.
type knownRoute struct {
	Route
	until time.Time
}

const (
	// routeLifetime bounds the age of a route, since the kernel sends no notice of what ICMP changes.
	routeLifetime = 10 * time.Second
	// maxRoutes is more than the peers' addresses and the NAT backends that a router has room for.
	maxRoutes = 1 << 14
)

// forget outdates the answers, but keeps what tells which notices matter.
func (k *knowledge) forget() {
	k.own = nil
	for a, r := range k.routes {
		k.routes[a] = knownRoute{Route: r.Route}
	}
	clear(k.links)
}

// setFollowed says whether Follow runs.
func (h *Host) setFollowed(followed bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.known.forget()
	h.known.followed = followed
}

// receiveNotices waits for notices, and reports whether they may concern the router, as lost ones may.
func (h *Host) receiveNotices(from *nl.NetlinkSocket) (concern bool, err error) {
	notices, _, err := from.Receive()
	h.mu.Lock()
	defer h.mu.Unlock()
	concern = err != nil || slices.ContainsFunc(notices, h.isConcerned)
	if concern {
		h.known.forget()
	}
	return concern, err
}

// isConcerned reports whether a notice may concern the router. The caller holds mu.
func (h *Host) isConcerned(notice syscall.NetlinkMessage) bool {
	attrs, err := syscall.ParseNetlinkRouteAttr(&notice) // it knows links, addresses and routes
	if err != nil {
		return true
	}
	value := func(kind uint16) []byte {
		if i := slices.IndexFunc(attrs, func(a syscall.NetlinkRouteAttr) bool { return a.Attr.Type == kind }); i >= 0 {
			return attrs[i].Value
		}
		return nil
	}
	switch notice.Header.Type {
	case unix.RTM_NEWLINK, unix.RTM_DELLINK:
		name := unix.ByteSliceToString(value(unix.IFLA_IFNAME))
		return h.known.hasLink(int(nl.DeserializeIfInfomsg(notice.Data).Index)) ||
			slices.ContainsFunc(h.interfaces, func(c Interface) bool { return c.Name == name })
	case unix.RTM_NEWADDR, unix.RTM_DELADDR:
		a := nl.DeserializeIfAddrmsg(notice.Data)
		return a.Family != unix.AF_INET6 || a.Scope != unix.RT_SCOPE_LINK || h.known.hasLink(int(a.Index))
	}
	bits := int(nl.DeserializeRtMsg(notice.Data).Dst_len)
	dst, _ := netip.AddrFromSlice(value(unix.RTA_DST))
	for a := range h.known.routes {
		if netip.PrefixFrom(dst, bits).Contains(a) {
			return true
		}
	}
	return bits <= gateway.MaxDefaultBits
}

func (k *knowledge) hasLink(index int) bool {
	for _, r := range k.routes {
		if r.Link != nil && r.Link.Attrs().Index == index {
			return true
		}
	}
	return slices.Contains(k.indexes, index)
}
