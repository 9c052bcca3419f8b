package lb

import (
	"math"
	"sync/atomic"
)

// A Notice holds the latest count that a host has pushed; package loadinfo fills it in, and so may the test of a
// policy. It keeps changing after the snapshot was made, and any goroutine may use it.
// The zero Notice has no count.
type Notice struct {
	// The upper half has the count plus one, so that 0 means no count. The lower half has the value of Host.Live at
	// that time. In one word, the two are read together without a lock.
	word atomic.Uint64
}

// Store records a count. live is the value of the host's Live now.
func (n *Notice) Store(conns uint32, live int32) {
	upper := min(conns, math.MaxUint32-1) + 1
	n.word.Store(uint64(upper)<<32 | uint64(uint32(live)))
}

// Clear forgets the count, since it may be out of date.
func (n *Notice) Clear() { n.word.Store(0) }
