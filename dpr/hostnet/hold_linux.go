package hostnet

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/subnet"
)

// Hold makes packets of unknown flows wait if they are for services at the addresses and do
// not open a flow. For d from now, or up to a second less, they are dropped, and their
// senders repeat them. Otherwise the kernel would refuse them, although another host may
// serve their flow and has yet to be asked. While any address is held, packets of unknown
// flows that peers hand over wait, too, since they may be for that address if this host
// answers for another one. Hold ends by itself, even without this process, and at once if d
// is 0.
func (n *Net) Hold(addrs []netip.Addr, d time.Duration) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("hostnet: Hold: %w", os.ErrClosed)
	}
	now, err := monotonic()
	if err != nil {
		return fmt.Errorf("hostnet: Hold: %w", err)
	}
	until := uint32(0)
	if d > 0 {
		until = uint32(min((now+uint64(d))/uint64(flowSecond), math.MaxUint32))
	}
	// Packets from peers wait until the longest hold ends, since the address may belong to
	// another host by then.
	atomic.StoreUint32(&n.beat.shared.Held, max(until, atomic.LoadUint32(&n.beat.shared.Held)))
	return wrap(n.datapath.hold(addrs, until), "hostnet: Hold")
}

// A LostAddr is an address that was removed from this host.
type LostAddr struct {
	// Addr is the address.
	Addr netip.Addr
	// Divert sends all TCP segments for services there to the TUN interface, even those of known
	// connections. Only resets pass. It has no effect without heartbeats.
	Divert bool
	// Interface is the index of the interface that had it, or 0. Packets from Addr that are written to the
	// TUN interface still leave by it, although its routes may be gone.
	Interface int
	// Network is where clients are reached directly. For IPv6 it is taken to be a /64.
	Network netip.Prefix
	// Gateway leads to all other clients. Only IPv4 needs it: IPv6 keeps such routes without an address.
	Gateway netip.Addr
}

// SetLost sets the addresses that this host has lost. The next process does not inherit them.
func (n *Net) SetLost(list []LostAddr) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return fmt.Errorf("hostnet: SetLost: %w", os.ErrClosed)
	}
	lost, nodeLost := make(map[netip.Addr]datapathService), uint64(0)
	for _, a := range list {
		s := datapathService{Ifindex: uint32(a.Interface)}
		if a.Divert {
			s.Lost = 1
		}
		if a.Network.Addr().Is4() {
			s.Gateway, s.Mask = wordsOf(a.Gateway).Word[3], binary.NativeEndian.Uint32(net.CIDRMask(a.Network.Bits(), 32))
		}
		if lost[a.Addr] = s; a.Addr == n.cfg.Node.Addr() {
			nodeLost = 1
		}
	}
	atomic.StoreUint64(&n.beat.shared.NodeLost, nodeLost)
	want := maps.Clone(n.datapath.services)
	for e, s := range want {
		if x := lost[e.Addr.addr()]; e.Protocol == protocolTCP {
			s.Lost, s.Ifindex, s.Gateway, s.Mask = x.Lost, x.Ifindex, x.Gateway, x.Mask
			want[e] = s
		}
	}
	return wrap(n.datapath.putServices(want), "hostnet: SetLost")
}

// heldTCP is HELD_TCP of maps.h.
const heldTCP = 0x100 | uint16(protocolTCP)

// Held returns the client and the dialled end of the TCP flows whose packets were held at
// the addresses, as far as there was room to remember them. It then forgets them.
func (n *Net) Held(addrs []netip.Addr) (flows [][2]netip.AddrPort) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil
	}
	var key datapathArrivalKey
	var value datapathArrival
	arrivals := n.datapath.objects.Arrivals
	for each := arrivals.Iterate(); each.Next(&key, &value); {
		if key.Protocol != heldTCP {
			continue
		}
		dialled := value.Shadow.addr()
		if peer, is := find(n.datapath.shadowed, dialled); is {
			dialled = subnet.One(peer.Addr.addr(), dialled)
		}
		if slices.ContainsFunc(addrs, func(a netip.Addr) bool { return subnet.Covers(a, dialled) }) {
			flows = append(flows, [2]netip.AddrPort{key.Client.port(key.Port), netip.AddrPortFrom(dialled, netOrder(value.Port))})
		}
	}
	for _, f := range flows {
		_ = arrivals.Delete(&datapathArrivalKey{Client: wordsOf(f[0].Addr()), Port: netOrder(f[0].Port()), Protocol: heldTCP})
	}
	return flows
}

// hold sets the time until which packets for the addresses wait. It does so for all of them
// or for none.
func (d *datapath) hold(addrs []netip.Addr, until uint32) error {
	want := maps.Clone(d.services)
	for _, a := range addrs {
		known := false
		for e := range want {
			if e.Addr == wordsOf(a) {
				s := want[e]
				s.Until = until
				want[e], known = s, true
			}
		}
		if !known {
			return fmt.Errorf("address %v belongs to no service: name it in Services first", a)
		}
	}
	return d.putServices(want)
}
