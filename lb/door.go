package lb

import (
	"math"
	"sync/atomic"
)

// This file has what only package loadinfo and the policies of this module need. Its declarations may change in any
// release.

// A Notice holds the latest count that a host has pushed; package loadinfo fills it in. It keeps changing after
// the snapshot was made, and any goroutine may use it. The zero Notice has no count.
type Notice struct {
	// The upper half has the count plus one, and the lower half the value of Host.Live at that time.
	word atomic.Uint64
}

// Store records a count. live is the value of the host's Live now.
func (n *Notice) Store(conns uint32, live int32) {
	n.word.Store(uint64(min(conns, math.MaxUint32-1)+1)<<32 | uint64(uint32(live)))
}

// Clear forgets the count, since it may be out of date.
func (n *Notice) Clear() { n.word.Store(0) }

// NoticeStep returns by how much a count must change before its host pushes it: half of its square root, but at
// least 1, and from a count of four on at least 2. Counts fluctuate by about their square root, and at a busy host
// most changes of one are undone by the next. A fresh count is wrong by less than this.
func NoticeStep(conns int64) int64 {
	return max(int64(math.Sqrt(float64(max(conns, 0))))/2, min(conns/2, 2), 1)
}
