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
