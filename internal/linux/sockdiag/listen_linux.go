package sockdiag

import (
	"fmt"
	"net/netip"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

const (
	unconnected = 7  // the state of a UDP socket that receives from anybody
	attrV6Only  = 11 // INET_DIAG_SKV6ONLY
)

// HasListener reports whether a socket gets new connections at an address and a port or, for
// unix.IPPROTO_UDP, datagrams from any client. Such a socket is bound to that address or to the wildcard of
// its family. The IPv6 wildcard includes IPv4, unless the socket is restricted to IPv6. Sockets that are
// bound to an interface count like any other. For UDP the kernel needs CONFIG_INET_UDP_DIAG.
func (s *Socket) HasListener(protocol uint8, at netip.AddrPort) (found bool, err error) {
	servers := selection{protocol: protocol, states: 1 << Listen, port: at.Port()}
	if protocol == unix.IPPROTO_UDP {
		servers.states = 1 << unconnected
	}
	addr := at.Addr().Unmap().WithZone("")
	err = s.dump(servers, func(msg []byte) {
		switch local := pairOf(msg).Frontend; {
		case found, local.Port() != at.Port():
		case !local.Addr().IsUnspecified():
			found = local.Addr() == addr
		case local.Addr().Is4():
			found = addr.Is4()
		default:
			found = addr.Is6() || !isV6Only(msg[sizeofMsg:])
		}
	})
	if err != nil {
		return false, fmt.Errorf("sockdiag: listing servers: %w", err)
	}
	return found, nil
}

func isV6Only(attrs []byte) bool {
	// The library panics if the last attribute lacks its padding. After an error the list is empty.
	list, _ := nl.ParseRouteAttr(attrs[:len(attrs)&^3])
	return slices.ContainsFunc(list, func(a syscall.NetlinkRouteAttr) bool {
		return a.Attr.Type == attrV6Only && len(a.Value) > 0 && a.Value[0] != 0
	})
}
