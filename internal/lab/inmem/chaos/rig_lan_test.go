package chaos

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// This file has the LAN, and the routers' UDP sockets. The callers of the world's methods hold its lock.

const (
	wireDelay = 100 * time.Microsecond
	// announcementLag is how long a busy standby and a slow gateway need to turn an address's frames back to its owner.
	announcementLag = 300 * time.Millisecond
)

// A frame is anything that is on its way through the LAN.
type frame struct {
	due    time.Time
	arrive func()
}

// runWire delivers the frames in their order, which timers would not keep.
func (w *world) runWire() {
	for f := range w.wire {
		time.Sleep(time.Until(f.due))
		w.locked(f.arrive)
	}
}

func (w *world) transmit(arrive func()) {
	if !w.isOver {
		w.wire <- frame{time.Now().Add(wireDelay + w.lanLag), arrive}
	}
}

// route sends a packet to a client, or to the host that answers ARP for an address. from is nil for a client.
func (w *world) route(from *kernel, via netip.Addr, pkt []byte) {
	w.transmit(func() {
		if c := w.clients[via]; c != nil {
			c.receive(pkt)
		} else if k := w.nextHop(from, via); k != nil {
			k.receive(pkt)
		}
	})
}

// nextHop returns the kernel that gets a frame for an address, or nil if the frame is lost. from is nil for a client,
// whose frames get lost only if the host is off.
func (w *world) nextHop(from *kernel, to netip.Addr) *kernel {
	h := w.arp[to]
	switch {
	case h.kernel.isOff:
		return nil
	case from == nil:
		return h.kernel
	case from.isOff, w.chance.Float64() < max(from.host.loss, h.loss):
		return nil
	}
	return h.kernel
}

// reach is nextHop for the routers' own traffic, which a standby does not accept.
func (w *world) reach(from *kernel, to netip.Addr) *kernel {
	if k := w.nextHop(from, to); k != nil && k.host.addr == to {
		return k
	}
	return nil
}

// A udpSocket carries a router's tunnel or its reports.
type udpSocket struct {
	*dprtest.Inbox
	p    *process
	port uint16
}

func (s udpSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	p := s.p
	if p.w.blocksTunnel && s.port == gue.Port {
		return len(b), nil
	}
	from := netip.AddrPortFrom(p.addr(), s.port)
	data := slices.Clone(b)
	p.act(func() {
		p.w.transmit(func() {
			if k := p.w.reach(p.kernel, to.Addr()); k != nil && k.router != nil && !k.host.isDeaf {
				k.router.udp[to.Port()].Offer(from, data)
			}
		})
	})
	return len(b), nil
}
