package node

import (
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/loadinfo"
)

// Somebody may remove an address from a running host. If it is the node address, the host falls silent,
// and a peer takes over. Of any other address its reports say that it lacks it, so that peers redirect
// nothing to it. Connections that have it fare as they would without carom.

// An addrWatch follows this host's own addresses. Only one goroutine may call check.
type addrWatch struct {
	n        *Node
	seen     sync.Map // the time when each address was last on this host
	lost     addrList // configured, but not on this host
	withheld addrList // what owned last kept out of the reports
}

// An addrList may be read while it is replaced.
type addrList struct{ atomic.Value }

func (l *addrList) get() []netip.Addr {
	list, _ := l.Load().([]netip.Addr)
	return list
}

func (l *addrList) has(a netip.Addr) bool { return slices.Contains(l.get(), a) }

// lastSeen returns when an address was last on this host, or the zero Time if it never was.
func (w *addrWatch) lastSeen(a netip.Addr) time.Time {
	stored, _ := w.seen.Load(a)
	last, _ := stored.(time.Time)
	return last
}

func (w *addrWatch) had(a netip.Addr) bool { return !w.lastSeen(a).IsZero() }

// check finds out which addresses are lost, and logs changes. It reports whether peers must be told.
func (w *addrWatch) check(now time.Time) (changed bool) {
	n := w.n
	configured := unique(append(n.current.Load().dialled(), n.cfg.Addr))
	lost := n.host.Network.Lost(configured)
	changed = !slices.Equal(lost, w.lost.get())
	w.lost.Store(lost)
	switch {
	case changed && len(lost) > 0:
		n.cfg.Logger.Warn("configured addresses are no longer on this host: restore them, or change the configuration", "event", "address-gone", "addrs", lost)
	case changed:
		n.cfg.Logger.Info("all configured addresses are on this host again", "event", "address-back")
	}
	for _, a := range configured {
		if !w.lost.has(a) {
			w.seen.Store(a, now)
		}
	}
	return changed || !all(w.withheld.get(), w.lost.has)
}

// owned returns the addresses that reports may list. It leaves out those on this host's networks that it
// has never had, or a peer would take over a mistyped one. The caller holds wiring.
func (w *addrWatch) owned(addrs []netip.Addr) []netip.Addr {
	link := w.n.host.Network
	w.withheld.Store(slices.DeleteFunc(slices.Clone(link.Lost(addrs)), func(a netip.Addr) bool { return w.had(a) || !link.Network(a).IsValid() }))
	return slices.DeleteFunc(addrs, w.withheld.has)
}

// frontends returns a service's addresses as reports list them; see loadinfo.ServiceReport. An address
// of another network that this host never had does not count as lacking: it may be routed here.
func (w *addrWatch) frontends(addrs []netip.Addr) []netip.Addr {
	list := slices.Clone(addrs)
	for i, a := range list {
		switch lacking := w.withheld.has(a) || w.lost.has(a) && w.had(a); {
		case lacking && a.Is4():
			list[i] = netip.IPv4Unspecified()
		case lacking:
			list[i] = netip.IPv6Unspecified()
		}
	}
	return list
}

// silent reports whether the node address is lost. Then a peer answers at the lost addresses.
func (w *addrWatch) silent() bool { return w.lost.has(w.n.cfg.Addr) }

// dead reports whether the node address has been lost for so long that peers take this host for dead.
func (w *addrWatch) dead() bool {
	addr := w.n.cfg.Addr
	return w.silent() && w.had(addr) && time.Since(w.lastSeen(addr)) > deadPeriods*w.n.cfg.Period
}

// wanted returns the lost addresses that the configuration still names.
func (w *addrWatch) wanted() []netip.Addr {
	named := append(w.n.current.Load().Config.dialled(), w.n.cfg.Addr)
	return slices.DeleteFunc(slices.Clone(w.lost.get()), func(a netip.Addr) bool { return !slices.Contains(named, a) })
}

// A reportSocket sends nothing while this host lacks its node address. The kernel would choose another
// source, and peers would never take over from a host that they cannot reach.
type reportSocket struct {
	loadinfo.PacketConn
	own *addrWatch
}

func (s reportSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	if s.own.silent() {
		return 0, syscall.EADDRNOTAVAIL
	}
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}
