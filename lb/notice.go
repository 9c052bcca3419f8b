package lb

import (
	"math"
	"sync/atomic"
)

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

// FreshConns returns the number of connections in the host's latest notice, plus those that the entry host
// has redirected to it since. ok is false if there is no current notice. Call [Snapshot.Watch] first.
//
// Connections that have ended are not subtracted, since the host sees them end first, and sends a notice
// itself.
func (h *Host) FreshConns() (conns int64, ok bool) {
	if h.Notice == nil {
		return 0, false
	}
	word := h.Notice.word.Load()
	since := h.Live.Load() - int32(word) // wraps like the counter does
	return int64(word>>32) - 1 + int64(max(since, 0)), word != 0
}

// NoticeStep returns by how much a count must change before its host pushes it: half of its square root, and
// at least 1. Counts fluctuate by about their square root, so large hosts need to send almost nothing. A
// fresh count is wrong by less than this.
func NoticeStep(conns int64) int64 { return max(int64(math.Sqrt(float64(max(conns, 0))))/2, 1) }
