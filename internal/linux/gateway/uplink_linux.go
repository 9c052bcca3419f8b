package gateway

import (
	"encoding/binary"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A host with two uplinks has routing rules that send each reply back by the interface of its request. They often go by
// what only the server's own packets have, such as a mark from the firewall. The router's replies pass no firewall, so
// it asks which route a packet would take that matches each rule.

// Rules asks the kernel about policy routing. One goroutine may use it at a time.
type Rules struct{ socket nl.SocketHandle }

// OpenRules opens a socket in the network namespace of the calling thread.
func OpenRules() (*Rules, error) {
	s, err := nl.Subscribe(unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("open a netlink socket: %w", err)
	}
	return &Rules{nl.SocketHandle{Socket: s}}, nil
}

// Close closes the socket.
func (r *Rules) Close() { r.socket.Close() }

// FindUplink returns the default route by which replies from one of this host's addresses leave an interface, if only a
// rule for a mark, port, protocol or user leads there. Otherwise the ordinary routes apply, and the result is zero. An
// index of 0 stands for the interface that has the address. On a point-to-point link the result may have no Addr.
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
func (r *Rules) listSelectors(a netip.Addr) (selectors [][]*nl.RtAttr) {
	for _, rule := range r.ask(unix.RTM_GETRULE, unix.NLM_F_DUMP, unix.RtMsg{Family: familyOf(a)}) {
		var selector []*nl.RtAttr
		for kind, value := range rule {
			switch kind {
			case unix.FRA_FWMARK:
				selector = append(selector, nl.NewRtAttr(unix.RTA_MARK, value))
			case unix.FRA_IP_PROTO:
				selector = append(selector, nl.NewRtAttr(unix.RTA_IP_PROTO, value))
			case unix.FRA_UID_RANGE:
				selector = append(selector, nl.NewRtAttr(unix.RTA_UID, value[:4]))
			case unix.FRA_SPORT_RANGE:
				selector = append(selector, nl.NewRtAttr(unix.RTA_SPORT, nl.BEUint16Attr(binary.NativeEndian.Uint16(value))))
			}
		}
		if selector != nil {
			selectors = append(selectors, selector)
		}
	}
	return selectors
}

// getRoute returns the zero Gateway if there is no route.
func (r *Rules) getRoute(from, to netip.Addr, flags uint32, selector []*nl.RtAttr) (g Gateway) {
	head := unix.RtMsg{Family: familyOf(to), Src_len: uint8(from.BitLen()), Dst_len: uint8(to.BitLen()), Flags: flags}
	attrs := append(selector, nl.NewRtAttr(unix.RTA_SRC, from.AsSlice()), nl.NewRtAttr(unix.RTA_DST, to.AsSlice()))
	for _, route := range r.ask(unix.RTM_GETROUTE, 0, head, attrs...) {
		if index := route[unix.RTA_OIF]; index != nil {
			g.Interface = int(binary.NativeEndian.Uint32(index))
			g.Addr, _ = netip.AddrFromSlice(route[unix.RTA_GATEWAY])
		}
	}
	return g
}

// ask returns the attributes of each rule or route in the response to a request. Package netlink would do, but it
// cannot look up a route by port.
func (r *Rules) ask(kind, flags int, head unix.RtMsg, attrs ...*nl.RtAttr) (items []map[uint16][]byte) {
	request := nl.NewNetlinkRequest(kind, flags)
	request.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_ROUTE: &r.socket}
	request.AddData(&nl.RtMsg{RtMsg: head})
	for _, a := range attrs {
		request.AddData(a)
	}
	messages, _ := request.Execute(unix.NETLINK_ROUTE, 0) // it fails if there is no route, or no policy routing
	for _, m := range messages {
		item := make(map[uint16][]byte)
		parsed, _ := nl.ParseRouteAttr(m[unix.SizeofRtMsg:])
		for _, a := range parsed {
			item[a.Attr.Type] = a.Value
		}
		items = append(items, item)
	}
	return items
}

func familyOf(a netip.Addr) uint8 { return uint8(nl.GetIPFamily(a.AsSlice())) }
