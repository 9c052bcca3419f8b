package chaos

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/gue"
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

// A queue holds what a socket or a device has received. It needs no lock.
type queue[T any] struct {
	items     chan T
	closed    chan struct{}
	closeOnce sync.Once
}

func newQueue[T any]() *queue[T] {
	return &queue[T]{items: make(chan T, 256), closed: make(chan struct{})}
}

// put adds an item unless the queue is full, and reports whether the queue is open.
func (q *queue[T]) put(item T) (isOpen bool) {
	select {
	case <-q.closed:
		return false
	default:
	}
	select {
	case q.items <- item:
	default:
	}
	return true
}

func (q *queue[T]) get() (item T, err error) {
	select {
	case item = <-q.items:
	case <-q.closed:
		err = net.ErrClosed
	}
	return item, err
}

func (q *queue[T]) Close() error {
	q.closeOnce.Do(func() { close(q.closed) })
	return nil
}

type datagram struct {
	data []byte
	from netip.AddrPort
}

// A udpSocket carries a router's tunnel or its reports.
type udpSocket struct {
	*queue[datagram]
	p    *process
	port uint16
}

func (s udpSocket) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	d, err := s.get()
	return copy(b, d.data), d.from, err
}

func (s udpSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	p := s.p
	if p.w.blocksTunnel && s.port == gue.Port {
		return len(b), nil
	}
	d := datagram{slices.Clone(b), netip.AddrPortFrom(p.addr(), s.port)}
	p.act(func() {
		p.w.transmit(func() {
			if k := p.w.reach(p.kernel, to.Addr()); k != nil && k.router != nil && !k.host.isDeaf {
				k.router.udp[to.Port()].put(d)
			}
		})
	})
	return len(b), nil
}
