// Package cadence says when periodic work is due.
//
// It makes the periodic work of a process happen at the same moments. For an idle
// process waking up is the largest cost, whatever it then does: 0.2 to 0.3 ms of processor
// time on a virtual machine. Loops that wait for a common tick share that cost.
package cadence

import (
	"context"
	"math/rand/v2"
	"time"
)

// Period is the time between two ticks. Two of them make a default report period, and are
// the time after which the BPF programs consider a router hung.
const Period = 250 * time.Millisecond

// phase differs between processes, so that hosts with synchronized clocks do not work in
// step.
var phase = rand.N(Period)

// Wait returns the time from now to the last tick within d. That is more than d - Period,
// or d if there is no tick. It uses the wall clock. If that is set, the ticks of all loops
// move alike.
func Wait(now time.Time, d time.Duration) time.Duration {
	since := (time.Duration(now.UnixNano()%int64(Period)) + phase) % Period
	if since+d < Period {
		return d
	}
	return d - (since+d)%Period
}

// Next returns the time until periodic work is due again: a period, give or take a tenth. It picks a tick in
// that range if there is one, and otherwise the time closest to the next tick. Ticks differ between processes,
// so hosts do not fall into step.
func Next(now time.Time, period time.Duration) time.Duration {
	tenth := period / 10
	return max(Wait(now, period+tenth), period-tenth)
}

// Sleep waits for d, or until ctx is done. It reports whether ctx is still active.
func Sleep(ctx context.Context, d time.Duration) bool {
	if d <= 0 {
		return ctx.Err() == nil
	}
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err() == nil
}

// Signal wakes the channel's receiver without blocking.
func Signal(to chan<- struct{}) {
	select {
	case to <- struct{}{}:
	default: // a signal is already pending
	}
}
