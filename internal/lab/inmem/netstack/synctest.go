package netstack

import "time"

// gVisor's stack has goroutines that process TCP. They wait for work in a way that
// testing/synctest takes for running. But between Pause and Resume they wait at a channel,
// which it recognizes.

// IsClockSimulated reports whether the caller is in a bubble. No function tells, but a bubble's clock begins in the
// year 2000. A machine whose real clock is as far behind only gets a slower stack.
func IsClockSimulated() bool { return time.Now().Year() < 2020 }

// runStack lets the stack do all pending work.
func (h *Host) runStack() {
	h.stackMu.Lock()
	defer h.stackMu.Unlock()
	select {
	case <-h.closing:
	default:
		h.stack.Resume()
		h.stack.Pause()
	}
}

// pollInterval is how often to look for work that no packet announces: packets that came while
// a socket was in use.
const pollInterval = 20 * time.Millisecond

// pollStack lets the stack work until the host closes.
func (h *Host) pollStack() {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		select {
		case <-h.closing:
			return
		case <-tick.C:
			h.runStack()
		}
	}
}

// A simulated clock stands still while anybody works. So two hosts that answer each other until some time would never
// get there, as gVisor's sockets do in TIME_WAIT if they disagree about their sequence numbers. A delay for each packet
// would cure that. But it would stop the clock for good whenever a goroutine waits for a mutex whose holder waits for a
// packet. So packets take no time, and a host only pauses after a long burst.
const (
	maxBurst   = 1000 // packets
	burstPause = 20 * time.Millisecond
)

// A burst is the packets that a host has sent since the clock last moved.
type burst struct {
	at      time.Time
	packets int
}

// add counts packets, and pauses if there are too many.
func (b *burst) add(packets int) {
	if now := time.Now(); !now.Equal(b.at) {
		*b = burst{at: now}
	}
	b.packets += packets
	if b.packets >= maxBurst {
		time.Sleep(burstPause)
	}
}
