package dprtest

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// An Endpoint is a host's place in a network. It is a dpr.Device: packets written to it go
// to the endpoints that own the destination addresses, and Read returns packets for its own
// addresses. It ignores Peer on Write, and leaves it zero on Read. No packet is ever a GSO packet.
type Endpoint struct {
	net  *Network
	link atomic.Pointer[Link]

	sendMu sync.Mutex // guards rng, so that packets draw their random numbers in order
	rng    *rand.Rand

	mu       sync.Mutex
	arrived  sync.Cond       // there is a packet to read, or the endpoint is closed
	ready    [][]byte        // the packets that have arrived, oldest first
	inFlight []delayedPacket // sorted by time of arrival, then by order of sending
	timer    *time.Timer
	closed   bool
}

var _ dpr.Device = (*Endpoint)(nil)

// A delayedPacket is a packet that has not arrived yet.
type delayedPacket struct {
	due time.Time
	pkt []byte
}

// Addrs returns the addresses that the endpoint owns, sorted.
func (e *Endpoint) Addrs() []netip.Addr {
	e.net.mu.RLock()
	defer e.net.mu.RUnlock()
	var addrs []netip.Addr
	for a, owner := range e.net.owners {
		if owner == e {
			addrs = append(addrs, a)
		}
	}
	slices.SortFunc(addrs, netip.Addr.Compare)
	return addrs
}

// Add gives more addresses to the endpoint. If another endpoint owns one of them, Add
// returns an error and adds none.
func (e *Endpoint) Add(addrs ...netip.Addr) error {
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	if e.isClosed() {
		return fmt.Errorf("dprtest: add addresses to an endpoint: %w", os.ErrClosed)
	}
	return e.net.assignAddrs(e, addrs)
}

// Remove takes addresses from the endpoint; those it does not own are ignored.
// Packets on their way to it still arrive.
func (e *Endpoint) Remove(addrs ...netip.Addr) {
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	for _, a := range addrs {
		if e.net.owners[a.Unmap()] == e {
			delete(e.net.owners, a.Unmap())
		}
	}
}

// SetLink changes the endpoint's link for packets sent from now on. A Loss of 1
// cuts the cable.
func (e *Endpoint) SetLink(link Link) error {
	link, err := link.withDefaults()
	if err != nil {
		return err
	}
	e.link.Store(&link)
	return nil
}

// Write sends packets, copying their bytes, and returns how many went out onto the link, even if they are lost there.
// It drops those that are no IP packets, need an offload, have no receiver, exceed an MTU or do not pass the filter.
// It never blocks. After Close it returns an error that matches os.ErrClosed.
func (e *Endpoint) Write(pkts []dpr.Packet) (int, error) {
	e.sendMu.Lock()
	defer e.sendMu.Unlock()
	if e.isClosed() {
		return 0, fmt.Errorf("dprtest: write to an endpoint: %w", os.ErrClosed)
	}
	sent := 0
	for i := range pkts {
		if e.transmit(&pkts[i]) {
			sent++
		}
	}
	return sent, nil
}

func (e *Endpoint) isClosed() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.closed
}

// transmit puts one packet onto the link and reports whether it could.
func (e *Endpoint) transmit(p *dpr.Packet) bool {
	pkt := p.Bytes()
	if p.GSO.Type != dpr.GSONone || p.GSO.NeedsCsum {
		return false
	}
	to, pass := e.net.route(header.Destination(pkt))
	if to == nil {
		return false
	}
	near, far := e.link.Load(), to.link.Load()
	switch {
	case len(pkt) > min(near.MTU, far.MTU):
		return false
	case pass != nil && !pass(e, to, pkt):
		return false
	case e.chance(near.Loss) || e.chance(far.Loss):
		return true
	}
	copies := 1
	for _, l := range [...]*Link{near, far} {
		if e.chance(l.Duplicate) {
			copies++
		}
	}
	for range copies {
		to.deliver(pkt, near.Delay+far.Delay+e.jitter(near)+e.jitter(far), far.Queue)
	}
	return true
}

// chance returns true with the given probability.
func (e *Endpoint) chance(p float64) bool { return p > 0 && e.rng.Float64() < p }

func (e *Endpoint) jitter(l *Link) time.Duration {
	if l.Jitter == 0 {
		return 0
	}
	return time.Duration(e.rng.Int64N(int64(l.Jitter) + 1))
}

// deliver copies a packet that will arrive after a delay.
func (e *Endpoint) deliver(pkt []byte, delay time.Duration, queue int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.closed || len(e.ready)+len(e.inFlight) >= queue {
		return
	}
	buf := slices.Clone(pkt)
	if delay == 0 {
		e.ready = append(e.ready, buf)
		e.arrived.Signal()
		return
	}
	e.schedule(delayedPacket{time.Now().Add(delay), buf})
}

// schedule records a packet that is on its way. The caller holds e.mu.
func (e *Endpoint) schedule(f delayedPacket) {
	at := len(e.inFlight)
	for at > 0 && e.inFlight[at-1].due.After(f.due) {
		at--
	}
	e.inFlight = slices.Insert(e.inFlight, at, f)
	switch {
	case e.timer == nil:
		e.timer = time.AfterFunc(time.Until(f.due), e.deliverDue)
	case at == 0:
		e.timer.Reset(time.Until(f.due))
	}
}

// deliverDue moves packets that are due to the queue.
func (e *Endpoint) deliverDue() {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.closed {
		return
	}
	now, n := time.Now(), 0
	for n < len(e.inFlight) && !e.inFlight[n].due.After(now) {
		e.ready = append(e.ready, e.inFlight[n].pkt)
		n++
	}
	e.inFlight = slices.Delete(e.inFlight, 0, n)
	if len(e.inFlight) > 0 {
		e.timer.Reset(time.Until(e.inFlight[0].due))
	}
	if n > 0 {
		e.arrived.Broadcast()
	}
}

// Read fills pkts with packets for the endpoint's addresses, as dpr.Device requires. It blocks until there is at
// least one, and drops those that are too long for their buffer. After Close it returns an error that matches os.ErrClosed.
func (e *Endpoint) Read(pkts []dpr.Packet) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	n := 0
	for n == 0 && len(pkts) > 0 {
		for len(e.ready) == 0 && !e.closed {
			e.arrived.Wait()
		}
		if e.closed {
			return 0, fmt.Errorf("dprtest: read from an endpoint: %w", os.ErrClosed)
		}
		taken := 0
		for ; n < len(pkts) && taken < len(e.ready); taken++ {
			if copyInto(&pkts[n], e.ready[taken]) {
				n++
			}
		}
		e.ready = slices.Delete(e.ready, 0, taken)
	}
	return n, nil
}

// copyInto copies bytes into p after the headroom, if there is room.
func copyInto(p *dpr.Packet, b []byte) bool {
	if len(p.Buf) < dpr.Headroom+len(b) {
		return false
	}
	*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: copy(p.Buf[dpr.Headroom:], b)}
	return true
}

// Close removes the endpoint from the network, unblocks all Reads and discards packets on
// their way to it.
func (e *Endpoint) Close() error {
	e.closeQueue()
	e.net.removeEndpoint(e)
	return nil
}

func (e *Endpoint) closeQueue() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closed = true
	if e.timer != nil {
		e.timer.Stop()
	}
	e.ready = nil
	e.inFlight = nil
	e.arrived.Broadcast()
}
