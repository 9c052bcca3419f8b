package resolve

import (
	"errors"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// ParsePeer reads an item of a list of peers, which is an address or a name. An address without a port gets the given
// one. A name can have no other port.
func ParsePeer(text string, port uint16) (addr netip.AddrPort, name string, err error) {
	if name := strings.TrimSuffix(text, ":"+strconv.Itoa(int(port))); IsName(name) {
		return addr, name, nil
	}
	addr, err = netip.ParseAddrPort(text)
	if a, short := netip.ParseAddr(text); short == nil {
		addr, err = netip.AddrPortFrom(a, port), nil
	}
	if err != nil || addr.Port() == 0 || addr.Addr().IsUnspecified() {
		return addr, "", errors.New("give an address, such as 192.0.2.12 or 192.0.2.255 for its whole network, or a name in DNS")
	}
	return addr, "", nil
}

// BroadcastOf returns the broadcast address of the IPv4 network of an address of this host. If no interface has the
// address, it returns 255.255.255.255.
func BroadcastOf(addr netip.Addr) netip.Addr {
	last := [4]byte{255, 255, 255, 255}
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr() == addr {
			for i, mask := range net.CIDRMask(p.Bits(), 32) {
				last[i] = addr.As4()[i] | ^mask
			}
			break
		}
	}
	return netip.AddrFrom4(last)
}
