package hostnet

import (
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/subnet"
)

// addShadow makes this host answer from a peer's address, unless it must not. slot is the
// peer's.
func (n *Net) addShadow(c *cast, a netip.Addr, slot uint32, taken map[netip.Addr]string) {
	if reason := n.refuse(a, taken); reason != "" {
		if !n.refused[a] {
			n.cfg.Log.Warn("hostnet: this host does not serve connections that clients dialled at this address of a peer",
				"peer", n.hosts[slot].name, "addr", a, "reason", reason)
		}
		n.refused[a] = true
		return
	}
	delete(n.refused, a)
	have := &n.datapath.cast
	shadow, there := have.shadows[wordsOf(a)]
	if !there {
		shadow = wordsOf(shadowOf(a, func(s netip.Addr) bool {
			_, had := have.shadowed[wordsOf(s)]
			_, has := c.shadowed[wordsOf(s)]
			return had || has
		}))
	}
	if n.datapath.isDialled(wordsOf(a)) {
		slot = 0
	}
	c.shadows[wordsOf(a)], c.shadowed[shadow] = shadow, datapathDialled{Addr: wordsOf(a), Peer: slot}
}

// syncLoopback adds the shadow addresses to the loopback interface, where they outlive the
// TUN, and removes old ones that a killed process has left.
func (n *Net) syncLoopback() error {
	have, err := n.addrs(n.lo, netlink.FAMILY_ALL)
	if err != nil {
		return err
	}
	there := map[datapathAddr]bool{}
	for _, h := range have {
		a := addrOf(h.IP)
		there[wordsOf(a)] = true
		if _, wanted := n.datapath.shadowed[wordsOf(a)]; isShadow(a) && !wanted {
			if err := removeShadow(n.nl, a); err != nil {
				return err
			}
		}
	}
	for w, dialled := range n.datapath.shadowed {
		if !there[w] {
			err = n.nl.AddrAdd(n.lo, shadowAddr(w.addr()))
		}
		if err == nil && (subnet.Is(w.addr()) || w.addr().Is6() && !there[w]) {
			err = n.nl.RouteReplace(shadowRoute(n.lo, w.addr()))
		}
		if err != nil {
			return fmt.Errorf("add the shadow address %v of %v: %w", w.addr(), dialled.Addr.addr(), err)
		}
	}
	return nil
}

// shadowRoute makes an IPv6 shadow address this host's own, or the whole /64 that it stands
// for. The kernel adds a route for a single address too, but later, from a work queue. Until
// then it would tell clients that the network is unreachable.
func shadowRoute(lo netlink.Link, a netip.Addr) *netlink.Route {
	dst := hostNet(a)
	if subnet.Is(a) {
		dst.Mask = net.CIDRMask(64, 128)
	}
	return &netlink.Route{
		LinkIndex: lo.Attrs().Index, Dst: dst,
		Type: unix.RTN_LOCAL, Table: unix.RT_TABLE_LOCAL, Protocol: ruleProtocol,
	}
}

// shadowAddr returns an address that is this host's own, and that the kernel never chooses
// as a source by itself.
func shadowAddr(a netip.Addr) *netlink.Addr {
	if a.Is4() {
		return &netlink.Addr{IPNet: hostNet(a), Scope: unix.RT_SCOPE_HOST}
	}
	return &netlink.Addr{
		IPNet: hostNet(a), Flags: unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE, ValidLft: math.MaxInt32, PreferedLft: 0,
	}
}

// removeShadows removes the addresses that routers have left.
func removeShadows(nl *netlink.Handle) error {
	have, err := listed(func() ([]netlink.Addr, error) { return nl.AddrList(nil, netlink.FAMILY_ALL) })
	errs := []error{err}
	for _, h := range have {
		if a := addrOf(h.IP); isShadow(a) {
			errs = append(errs, removeShadow(nl, a))
		}
	}
	return errors.Join(errs...)
}

func removeShadow(nl *netlink.Handle, a netip.Addr) error {
	lo, err := nl.LinkByName("lo")
	if err != nil {
		return err
	}
	if a.Is6() {
		err = ignore(nl.RouteDel(shadowRoute(lo, a)), unix.ESRCH)
	}
	if err == nil { // without the address nobody would try again to remove the route
		err = ignore(nl.AddrDel(lo, shadowAddr(a)), unix.EADDRNOTAVAIL)
	}
	return wrap(err, "remove the shadow address %v", a)
}

// Shadow returns the address that stands for a peer's address on this host. This host's
// sockets have it as their own. If there is none, Shadow returns the address itself.
func (n *Net) Shadow(a netip.Addr) netip.Addr {
	n.mu.Lock()
	defer n.mu.Unlock()
	if s, there := find(n.datapath.shadows, a); there {
		return subnet.One(s.addr(), a)
	}
	return a
}
