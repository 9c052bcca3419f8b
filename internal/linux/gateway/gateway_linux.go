package gateway

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// A Gateway is a next hop of a default route.
type Gateway struct {
	Addr      netip.Addr
	Interface int // its index
}

// The kernel finds routes only by destination. So these are addresses that hardly ever have a route of their
// own: unannounced or unassigned ones, and those for documentation. Nothing is sent there.
var (
	remote4 = parseAll("25.255.255.1", "192.88.99.1", "203.0.113.1", "192.0.2.1")
	remote6 = parseAll("3fff::1", "2d00::1", "2001:db8::1")
)

func parseAll(texts ...string) (addrs []netip.Addr) {
	for _, text := range texts {
		addrs = append(addrs, netip.MustParseAddr(text))
	}
	return addrs
}

// MaxDefaultBits is the longest prefix that counts as a default route. VPNs use 0.0.0.0/1 and
// 128.0.0.0/1, and some networks 2000::/3.
const MaxDefaultBits = 3

// Defaults returns the gateways of the default routes that are in use: in general, for packets from each
// of the host's addresses in sources, and through each of the interfaces. It cannot see a spare route
// that has the same interface as a better one, nor one that only marked packets take.
func Defaults(nl *netlink.Handle, sources []netip.Addr, interfaces []int) (gateways []Gateway, err error) {
	for _, remote := range [][]netip.Addr{remote4, remote6} {
		queries := []netlink.RouteGetOptions{{}}
		for _, index := range interfaces {
			queries = append(queries, netlink.RouteGetOptions{OifIndex: index})
		}
		for _, a := range sources {
			if a.Unmap().Is4() == remote[0].Is4() {
				queries = append(queries, netlink.RouteGetOptions{SrcAddr: a.Unmap().AsSlice()})
			}
		}
		for _, query := range queries {
			route, err := findDefaultRoute(nl, remote, query)
			if err != nil {
				return nil, fmt.Errorf("find the default route: %w", err)
			}
			gateways = appendGateway(gateways, route.Gw, route.LinkIndex)
			for _, hop := range route.MultiPath {
				gateways = appendGateway(gateways, hop.Gw, hop.LinkIndex)
			}
		}
	}
	return gateways, nil
}

// HasDefault reports whether a default route leaves by an interface, in general or for packets from one of the host's
// addresses. The route needs no gateway. After an error the result is false.
func HasDefault(nl *netlink.Handle, from netip.Addr, index int) bool {
	remote := remote6
	if from.Is4() {
		remote = remote4
	}
	for _, source := range []net.IP{nil, from.AsSlice()} {
		r, _ := findDefaultRoute(nl, remote, netlink.RouteGetOptions{OifIndex: index, SrcAddr: source})
		if r.LinkIndex == index || slices.ContainsFunc(r.MultiPath, func(hop *netlink.NexthopInfo) bool { return hop.LinkIndex == index }) {
			return true
		}
	}
	return false
}

// A Route is a default route. Its Gateway has no Addr if it only names an interface.
type Route struct {
	Gateway
	IPv6 bool
	// Source is the address from which it sends; the zero Addr if it names none.
	Source netip.Addr
}

// DefaultRoutes returns the default route of each family that has one. Of several next hops it has the first.
func DefaultRoutes(nl *netlink.Handle) (routes []Route, err error) {
	for _, remote := range [][]netip.Addr{remote4, remote6} {
		r, err := findDefaultRoute(nl, remote, netlink.RouteGetOptions{})
		if err != nil {
			return nil, fmt.Errorf("find the default route: %w", err)
		}
		if len(r.MultiPath) > 0 {
			r.Gw = r.MultiPath[0].Gw
			r.LinkIndex = r.MultiPath[0].LinkIndex
		}
		next, _ := netip.AddrFromSlice(r.Gw)
		source, _ := netip.AddrFromSlice(r.Src)
		if r.LinkIndex != 0 {
			routes = append(routes, Route{
				Gateway: Gateway{Addr: next.Unmap(), Interface: r.LinkIndex},
				IPv6:    remote[0].Is6(),
				Source:  source.Unmap(),
			})
		}
	}
	return routes, nil
}

// noRoute lists how the kernel says that it has no route: none matches; the match is of type unreachable,
// blackhole or prohibit; the source or the interface is gone; or IPv6 is off.
var noRoute = []unix.Errno{unix.ENETUNREACH, unix.EHOSTUNREACH, unix.EINVAL, unix.EACCES, unix.ENODEV, unix.EAFNOSUPPORT, unix.EOPNOTSUPP}

// findDefaultRoute returns the zero Route if there is none.
func findDefaultRoute(nl *netlink.Handle, remote []netip.Addr, query netlink.RouteGetOptions) (netlink.Route, error) {
	query.FIBMatch = true // the table's entry, with its prefix and all of its next hops
	for _, to := range remote {
		routes, err := nl.RouteGetWithOptions(to.AsSlice(), &query)
		if errno, _ := errors.AsType[unix.Errno](err); err != nil && !slices.Contains(noRoute, errno) {
			return netlink.Route{}, err
		}
		for _, r := range routes {
			if prefixBits(r.Dst) > MaxDefaultBits {
				continue
			}
			if r.Gw != nil || len(r.MultiPath) > 0 {
				return r, nil
			}
			// The entry may only name a nexthop object. The route for one packet has the gateway.
			query.FIBMatch = false
			routes, err = nl.RouteGetWithOptions(to.AsSlice(), &query)
			if len(routes) == 0 {
				return netlink.Route{}, err
			}
			return routes[0], nil
		}
	}
	return netlink.Route{}, nil
}

func prefixBits(network *net.IPNet) (bits int) {
	if network != nil {
		bits, _ = network.Mask.Size()
	}
	return bits
}

func appendGateway(gateways []Gateway, ip net.IP, index int) []Gateway {
	addr, valid := netip.AddrFromSlice(ip)
	g := Gateway{Addr: addr.Unmap(), Interface: index}
	if valid && !slices.Contains(gateways, g) {
		return append(gateways, g)
	}
	return gateways
}
