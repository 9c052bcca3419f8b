package dpr

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flowtable"
)

// These limit the fragments that wait for their first one. A sender of nothing but later
// fragments can make the engine keep 64 packets for a second.
const (
	maxDeferred = 64
	// holdTime is far longer than any reordering, and shorter than the time after which a
	// sender repeats a lost datagram (RFC 6298, section 2.1: 1 s).
	holdTime = time.Second
)

// A deferredQueue holds packets that leave the engine later than the call of Process that they came in with: fragments
// that wait for the first one of their datagram, and the later fragments of packets that had to be fragmented.
type deferredQueue struct {
	ready atomic.Int32 // packets that can go
	held  atomic.Int32 // packets that wait for their first fragment
	mu    sync.Mutex
	list  []deferredPacket // buffers are reused
	n     int              // list[:n] are in use
}

// A deferredPacket is one packet that waits.
type deferredPacket struct {
	data  []byte
	key   flowtable.Key
	route route // that of the first fragment, once it has come
	// A fragment that the engine has made is finished: it has its verdict, peer and mode.
	finished bool
	verdict  Verdict
	peer     PeerID
	mode     ForwardingMode
	ready    bool
	expires  time.Duration
}

// add returns room for one more packet, or nil if too many wait already.
func (x *deferredQueue) add(data []byte) *deferredPacket {
	if x.n == maxDeferred {
		return nil
	}
	if x.n == len(x.list) {
		x.list = append(x.list, deferredPacket{})
	}
	slot := &x.list[x.n]
	*slot = deferredPacket{data: append(slot.data[:0], data...)}
	x.n++
	return slot
}

func (x *deferredQueue) remove(i int) {
	x.n--
	x.list[i], x.list[x.n] = x.list[x.n], x.list[i]
}

// expire drops the fragments that waited in vain and returns their number.
func (x *deferredQueue) expire(now time.Duration) (lost int) {
	if x.held.Load() == 0 {
		return 0
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	for i := x.n - 1; i >= 0; i-- {
		if s := &x.list[i]; !s.ready && s.expires <= now {
			x.remove(i)
			x.held.Add(-1)
			lost++
		}
	}
	return lost
}

// release lets the packets go that waited for the key.
func (x *deferredQueue) release(key flowtable.Key, r *route, now time.Duration) {
	if x.held.Load() == 0 {
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	for i := range x.list[:x.n] {
		if s := &x.list[i]; !s.ready && s.key == key && s.expires > now {
			s.ready, s.route = true, *r
			x.held.Add(-1)
			x.ready.Add(1)
		}
	}
}

// take copies a packet that can go into p. Unless it is finished, r says where it goes. take fails if there is none.
func (x *deferredQueue) take(p *Packet, r *route) (finished, ok bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for i := x.n - 1; i >= 0; i-- {
		s := &x.list[i]
		if !s.ready {
			continue
		}
		*p = Packet{Buf: p.Buf, Off: Headroom, Peer: s.peer, Mode: s.mode, Verdict: s.verdict}
		*r, finished = s.route, s.finished
		if Headroom+len(s.data) <= len(p.Buf) {
			p.Len = copy(p.Buf[Headroom:], s.data)
		}
		x.remove(i)
		x.ready.Add(-1)
		return finished, true
	}
	return false, false
}
