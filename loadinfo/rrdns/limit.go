package rrdns

import (
	"hash/maphash"
	"net/netip"
	"sync/atomic"
	"time"
)

// limiter limits the responses to each client network. Its memory is fixed: networks share cells by a secret
// hash. A cell holds the time at which its next response would be due if they were evenly spaced (the generic
// cell rate algorithm, ITU-T I.371).
type limiter struct {
	seed     maphash.Seed
	origin   time.Time
	interval time.Duration // time for one response
	burst    time.Duration // how early a response may be
	cells    [4096]atomic.Int64
	parity   atomic.Uint32
}

func newLimiter(perSecond int) *limiter {
	each := time.Second / time.Duration(perSecond)
	return &limiter{seed: maphash.MakeSeed(), origin: time.Now(), interval: each, burst: 2 * time.Second}
}

// cell returns the cell of a client's network.
func (l *limiter) cell(client netip.Addr) *atomic.Int64 {
	bits := 24
	if client.Is6() {
		bits = 56
	}
	network, _ := client.Prefix(bits) // fails only for more bits than the address has
	return &l.cells[maphash.Comparable(l.seed, network)%uint64(len(l.cells))]
}

// allow counts a response to a client and reports whether it is within the rate.
func (l *limiter) allow(client netip.Addr, now time.Time) bool {
	cell := l.cell(client)
	at := int64(now.Sub(l.origin))
	for {
		due := cell.Load()
		if due-at > int64(l.burst) {
			return false
		}
		if cell.CompareAndSwap(due, max(due, at)+int64(l.interval)) {
			return true
		}
	}
}

// shouldSlip is true for every second call: a limited client then gets a truncated response, as with BIND's
// slip.
func (l *limiter) shouldSlip() bool { return l.parity.Add(1)%2 == 0 }
