package gateway

import (
	"encoding/binary"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/linux/nlconn"
)

// A host with two uplinks has routing rules that send each reply back by the interface of its request. They often go by
// what only the server's own packets have, such as a mark from the firewall. The router's replies pass no firewall, so
// it asks which route a packet would take that matches each rule.

// Rules asks the kernel about policy routing. One goroutine may use it at a time.
type Rules struct{ route *nlconn.Client }

// OpenRules opens a socket in the network namespace of the calling thread.
func OpenRules() (*Rules, error) {
	route, err := nlconn.Open(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("open a netlink socket: %w", err)
	}
	return &Rules{route}, nil
}

// Close closes the socket.
func (r *Rules) Close() { r.route.Close() }

// FindUplink returns the default route by which replies from one of this host's addresses leave an interface, if only a
// rule for a mark, port, protocol or user leads there. Otherwise the ordinary routes apply, and the result is zero. An
// index of 0 stands for the interface that has the address. On a point-to-point link the result may have no Addr.
//
// Limit: the first rule that leads out of the interface decides, which may not be the one that the server's packets match.
//
//   - If the interface has two gateways, only rules that match the source address tell them apart.
//   - If no rule leads out of it, IPv6 replies work only if the host's best route to the client goes through it.
//   - Without BPF, the dialled address must be on the interface itself, and not on lo.
//   - A VPN's rule that lets its own marked packets out of the interface may be chosen, and the replies then bypass the VPN.
func (r *Rules) FindUplink(from netip.Addr, index int) Gateway {
	selectors := r.listSelectors(from)
	if len(selectors) == 0 {
		return Gateway{}
	}
	if index == 0 {
		index = r.getRoute(from, from, unix.RTM_F_FIB_MATCH, nil).Interface
	}
	to := remote6[0]
	if from.Is4() {
		to = remote4[0]
	}
	if r.getRoute(from, to, unix.RTM_F_FIB_MATCH, nil).Interface != index { // an entry with several next hops names none
		for _, selector := range selectors {
			if g := r.getRoute(from, to, 0, selector); g.Interface == index {
				return g
			}
		}
	}
	return Gateway{}
}

// listSelectors returns, for each rule of an address's family, the attributes with which a lookup matches the rule.
func (r *Rules) listSelectors(a netip.Addr) (selectors [][]byte) {
	head := nl.RtMsg{RtMsg: unix.RtMsg{Family: familyOf(a)}}
	rules, _ := r.route.Dump(nlconn.Slow, unix.RTM_GETRULE, head.Serialize()) // It fails if there is no policy routing.
	for _, rule := range rules {
		var selector []byte
		for kind, value := range nlconn.Attrs(rule[unix.SizeofRtMsg:]) {
			switch kind {
			case unix.FRA_FWMARK:
				selector = nlconn.AppendAttr(selector, unix.RTA_MARK, value)
			case unix.FRA_IP_PROTO:
				selector = nlconn.AppendAttr(selector, unix.RTA_IP_PROTO, value)
			case unix.FRA_UID_RANGE:
				selector = nlconn.AppendAttr(selector, unix.RTA_UID, value[:4])
			case unix.FRA_SPORT_RANGE:
				selector = nlconn.AppendAttr(selector, unix.RTA_SPORT, nl.BEUint16Attr(binary.NativeEndian.Uint16(value)))
			}
		}
		if selector != nil {
			selectors = append(selectors, selector)
		}
	}
	return selectors
}

// getRoute returns the zero Gateway if there is no route. Package netlink would do, but it cannot look up a route by port.
func (r *Rules) getRoute(from, to netip.Addr, flags uint32, selector []byte) (g Gateway) {
	head := nl.RtMsg{RtMsg: unix.RtMsg{Family: familyOf(to), Src_len: uint8(from.BitLen()), Dst_len: uint8(to.BitLen()), Flags: flags}}
	route, err := r.route.Get(unix.RTM_GETROUTE, head.Serialize(), selector,
		nlconn.Attr(unix.RTA_SRC, from.AsSlice()), nlconn.Attr(unix.RTA_DST, to.AsSlice()))
	if err != nil {
		return g
	}
	attrs := route[unix.SizeofRtMsg:]
	if index := nlconn.Find(attrs, unix.RTA_OIF); index != nil {
		g.Interface = int(binary.NativeEndian.Uint32(index))
		g.Addr, _ = netip.AddrFromSlice(nlconn.Find(attrs, unix.RTA_GATEWAY))
	}
	return g
}

func familyOf(a netip.Addr) uint8 { return uint8(nl.GetIPFamily(a.AsSlice())) }
