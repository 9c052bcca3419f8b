package dpr

import (
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/watermark"
)

// A backlog tells the engine up to which moment its Router has read the packets that arrived at its two devices. The
// engine may conclude that a packet has not come, such as a peer's SYN-ACK, only for the time before that moment.
// Otherwise a busy router would blame a peer for a packet that merely waits unread. Package watermark finds that
// moment. Without a Router, it is the present.
type backlog struct {
	stack, tunnel atomic.Pointer[watermark.Mark]
}

func (b *backlog) hasRouter() bool { return b.stack.Load() != nil }

// readUpTo returns the moment before which all packets that have arrived at the Router's devices have been processed.
func (b *backlog) readUpTo(now time.Duration) time.Duration {
	return min(b.stack.Load().UpTo(now), b.tunnel.Load().UpTo(now))
}

// earliestArrival returns the earliest time at which the client's packet that is being processed can have arrived. The
// packet may have waited in the Router's Stack device since then.
func (b *backlog) earliestArrival(now time.Duration) time.Duration { return b.stack.Load().UpTo(now) }

// expiryTime returns the time by which idle flows are expired. That is normally now. But it stops advancing while the
// Router is more than a second behind its devices, since a flow that seems idle may then have unread packets.
func (b *backlog) expiryTime(now time.Duration) time.Duration {
	return min(now, b.readUpTo(now)+watermark.MaxIdleLag)
}

// isFarBehind reports whether packets may have been waiting unread at one of the Router's devices for more than a
// second.
func (b *backlog) isFarBehind(t *timebase) bool {
	if !b.hasRouter() {
		return false
	}
	now := t.clock(time.Now())
	return b.expiryTime(now) < now
}

// look checks which of the Router's read loops are blocked in a Read. Such a loop has no unread packets, so readUpTo
// can advance although its device is idle.
func (b *backlog) look(now time.Duration) {
	for _, mark := range [...]*watermark.Mark{b.stack.Load(), b.tunnel.Load()} {
		if mark != nil {
			mark.Look(now)
		}
	}
}
