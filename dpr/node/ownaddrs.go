package node

import (
	"net/netip"
	"reflect"
	"slices"
	"syscall"

	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// Somebody may remove an address from a running host. If it is the node address, the host falls silent, and a
// peer takes over. If it is any other address, the host's reports mark it as absent, so that peers redirect
// nothing to it. Connections that use it behave as they would without carom.

// ownAddrs says which of the configured addresses this host has. It is immutable.
type ownAddrs struct {
	lost []netip.Addr // those that are not on this host
	seen []netip.Addr // those that are, or were earlier
	// withheld are those on this host's networks that it has never had. Reports leave them out, or a peer
	// would take over a mistyped one.
	withheld []netip.Addr
	networks []netip.Prefix // those of all addresses; they decide which addresses peers may have
}

func (o *ownAddrs) isLost(a netip.Addr) bool { return slices.Contains(o.lost, a) }

// checkAddrs finds out which addresses of a setup this host has, logs losses, and reports whether anything
// has changed. The caller holds mu.
func (n *router) checkAddrs(s *setup) (changed bool) {
	configured := sortUnique(append(s.frontendAddrs(), s.Addr))
	was, now := n.view.Load().own, &ownAddrs{lost: n.host.Network.MissingAddrs(configured)}
	for _, a := range configured {
		network := n.host.Network.OnLinkPrefix(a)
		now.networks = append(now.networks, network)
		switch {
		case !now.isLost(a) || slices.Contains(was.seen, a):
			now.seen = append(now.seen, a)
		case network.IsValid():
			now.withheld = append(now.withheld, a)
		}
	}
	if reflect.DeepEqual(was, now) {
		return false
	}
	n.publish(func(v *view) { v.own = now })
	switch {
	case slices.Equal(was.lost, now.lost):
	case len(now.lost) > 0:
		n.cfg.Logger.Warn("configured addresses are not on this host: unless they move between hosts, as with VRRP, restore them or change the configuration", "event", "address-gone", "addrs", now.lost)
	default:
		n.cfg.Logger.Info("all configured addresses are on this host again", "event", "address-back")
	}
	return true
}

// reportable returns those of the addresses that reports may list.
func (o *ownAddrs) reportable(addrs []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(addrs, func(a netip.Addr) bool { return slices.Contains(o.withheld, a) })
}

// frontends returns a service's addresses as reports list them; see loadinfo.ServiceReport. An address
// of another network that this host never had does not count as lacking: it may be routed here.
func (o *ownAddrs) frontends(addrs []netip.Addr) []netip.Addr {
	list := slices.Clone(addrs)
	for i, a := range list {
		switch lacking := slices.Contains(o.withheld, a) || o.isLost(a) && slices.Contains(o.seen, a); {
		case lacking && a.Is4():
			list[i] = netip.IPv4Unspecified()
		case lacking:
			list[i] = netip.IPv6Unspecified()
		}
	}
	return list
}

// lostIn returns the lost addresses that a configuration still names.
func (o *ownAddrs) lostIn(c *Config) []netip.Addr {
	named := append(c.frontendAddrs(), c.Addr)
	return slices.DeleteFunc(slices.Clone(o.lost), func(a netip.Addr) bool { return !slices.Contains(named, a) })
}

// A reportSocket sends nothing while this host lacks its node address. The kernel would choose another
// source, and peers would never take over from a host that they cannot reach.
type reportSocket struct {
	loadinfo.PacketConn
	n *router
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if s.n.view.Load().own.isLost(s.n.cfg.Addr) {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
