package dpr

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// A deferredPacket leaves the engine later than the call of Process that it came in with.
type deferredPacket struct {
	from PeerID
	data []byte
	peer PeerID
	mode ForwardingMode
	// verdict is ToEngine for a fragment that has yet to be sent along route, the route of its first fragment.
	verdict Verdict
	route   route
}

// maxReady is the capacity of a readyQueue, in packets. It is enough for the fragments of a whole batch of the longest
// packets.
const maxReady = 4096

// A readyQueue has the deferred packets that can go, in order: the fragments of packets that had to be
// fragmented, and fragments that have waited for their first one.
type readyQueue struct {
	length atomic.Int32
	mu     sync.Mutex
	list   []deferredPacket // the buffers are reused
	head   int              // the index of the oldest packet
}

// push adds a packet to the queue. It calls fill with an empty buffer, to which fill must append the packet's bytes. It
// returns false if the queue is full.
func (q *readyQueue) push(d deferredPacket, fill func([]byte) []byte) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	i := q.head + int(q.length.Load())
	if i == maxReady {
		return false
	}
	if i == len(q.list) {
		q.list = append(q.list, deferredPacket{})
	}
	d.data = fill(q.list[i].data[:0])
	q.list[i] = d
	q.length.Add(1)
	return true
}

// pop removes the oldest packet from the queue, and copies it into p, and its route into r. It returns false if the
// queue is empty.
func (q *readyQueue) pop(p *Packet, r *route) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.length.Load() == 0 {
		return false
	}
	d := &q.list[q.head]
	*p = Packet{Buf: p.Buf, From: d.from, Peer: d.peer, Mode: d.mode, Verdict: d.verdict}
	*r = d.route
	p.fill(d.data)
	q.head++
	if q.length.Add(-1) == 0 {
		q.head = 0
	}
	return true
}

// Fragment reordering. Only the first fragment of a datagram has ports, so fragments that overtake it must wait. They
// look the same as an attacker's fragments, whose first one never comes. So they wait in rings, which a secret hash of
// the client's address chooses, as in stochastic fair queueing (McKenney, 1990). A new fragment displaces the oldest
// one of its ring. The displaced fragment goes to this host's kernel, for which its datagram may be, or is dropped if a
// peer has sent it.
const (
	heldRings = 64
	// heldRingLen is how many waiting fragments one ring stores. That is more than the longest datagram has on an Ethernet.
	heldRingLen = 64
	// holdTime is how long a fragment waits for the first fragment of its datagram. It is far longer than any reordering,
	// and no longer than the time after which a sender repeats a lost datagram (RFC 6298, section 2.1: 1 s).
	holdTime = time.Second
)

// heldFragments are the fragments that wait for their first one.
type heldFragments struct {
	length atomic.Int32
	mu     sync.Mutex
	rings  [heldRings]struct {
		slots []heldFragment // nil until the ring is used
		next  int            // the oldest slot, which is filled next
	}
}

type heldFragment struct {
	data    []byte // empty in a free slot
	from    PeerID
	key     flowtable.Key
	expires time.Duration
}

func (c *callState) heldRingOf(key *flowtable.Key) uint64 {
	return c.engine.table.Hash(&flowtable.Key{Client: key.Client}) >> 32 % heldRings
}

// holdFragment keeps a copy of a fragment until its datagram's first fragment comes, for at most holdTime, and gives
// the original the verdict ToEngine. The copy may displace the oldest fragment of its ring.
func (c *callState) holdFragment(p *Packet, key *flowtable.Key) {
	held := &c.engine.held
	held.mu.Lock()
	defer held.mu.Unlock()
	ring := &held.rings[c.heldRingOf(key)]
	if ring.slots == nil {
		ring.slots = make([]heldFragment, heldRingLen)
	}
	f := &ring.slots[ring.next]
	ring.next = (ring.next + 1) % heldRingLen
	if len(f.data) > 0 {
		c.freeFragment(f, nil)
	}
	*f = heldFragment{
		data:    append(f.data, p.Bytes()...),
		from:    p.From,
		key:     *key,
		expires: c.now + holdTime,
	}
	held.length.Add(1)
	p.Verdict = ToEngine
}

// releaseFragments queues the fragments that have waited for a datagram's first fragment, so that they are sent along its
// route r.
func (c *callState) releaseFragments(key *flowtable.Key, r *route) {
	held := &c.engine.held
	if held.length.Load() == 0 {
		return
	}
	held.mu.Lock()
	defer held.mu.Unlock()
	ring := &held.rings[c.heldRingOf(key)]
	for i := range ring.slots {
		f := &ring.slots[(ring.next+i)%heldRingLen]
		if len(f.data) > 0 && f.key == *key && f.expires > c.now {
			c.freeFragment(f, r)
		}
	}
}

// expireFragments gives up on the fragments whose first fragment has not come within holdTime. They go back to the kernel,
// or are dropped if a peer has sent them.
func (c *callState) expireFragments() {
	held := &c.engine.held
	held.mu.Lock()
	defer held.mu.Unlock()
	for _, ring := range &held.rings {
		for i := range ring.slots {
			if f := &ring.slots[i]; len(f.data) > 0 && f.expires <= c.now {
				c.freeFragment(f, nil)
			}
		}
	}
}

// freeFragment empties the slot of a held fragment, and queues the fragment to be sent along the route r. If r is nil,
// the fragment goes back to the kernel, or is dropped if a peer has sent it. It is also dropped if the queue is full.
func (c *callState) freeFragment(f *heldFragment, r *route) {
	d := deferredPacket{from: f.from, verdict: untouched}
	if r != nil {
		d.verdict = ToEngine
		d.route = *r
	}
	isUnwanted := r == nil && f.from != FromDevice
	if isUnwanted || !c.ready.push(d, func(b []byte) []byte { return append(b, f.data...) }) {
		c.count[firstReason+int(dropFragmentLost)]++
	}
	f.data = f.data[:0]
	c.engine.held.length.Add(-1)
}
