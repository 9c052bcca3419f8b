package dpr

import (
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/flow/watermark"
)

// A backlog tells the engine how far its Router has read the devices. The engine judges silence only up to that moment,
// since the packet that it misses may wait unread; see package watermark. Without a Router, that moment is the present.
type backlog struct {
	stack, tunnel atomic.Pointer[watermark.Mark]
}

func (b *backlog) hasRouter() bool { return b.stack.Load() != nil }

// readUpTo returns the moment up to which all devices have been read.
func (b *backlog) readUpTo(now time.Duration) time.Duration {
	return min(b.stack.Load().UpTo(now), b.tunnel.Load().UpTo(now))
}

// earliestArrival returns how early the client's packet that is being processed may have arrived.
func (b *backlog) earliestArrival(now time.Duration) time.Duration { return b.stack.Load().UpTo(now) }

// expiryTime returns the present for the timeouts of idle flows. It stands still while the Router is far behind.
func (b *backlog) expiryTime(now time.Duration) time.Duration {
	return min(now, b.readUpTo(now)+watermark.MaxIdleLag)
}

// isFarBehind reports whether packets may have waited for so long that expiryTime stands still.
func (b *backlog) isFarBehind(t *timebase) bool {
	if !b.hasRouter() {
		return false
	}
	now := t.clock(time.Now())
	return b.expiryTime(now) < now
}

// look finds out whether the Router's loops wait for packets.
func (b *backlog) look(now time.Duration) {
	for _, mark := range [...]*watermark.Mark{b.stack.Load(), b.tunnel.Load()} {
		if mark != nil {
			mark.Look(now)
		}
	}
}
