package rrdns

import (
	"hash/maphash"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

// limiter limits the responses to each client network. Its memory is fixed: networks share cells by a secret hash.
type limiter struct {
	seed   maphash.Seed
	cells  [4096]*rate.Limiter
	parity atomic.Uint32 // counts the calls of shouldSendTruncated
}

func newLimiter(perSecond int) *limiter {
	l := &limiter{seed: maphash.MakeSeed()}
	burst := 2*min(perSecond, 1<<29) + 1 // limited so that it fits an int of 32 bits
	for i := range l.cells {
		l.cells[i] = rate.NewLimiter(rate.Limit(perSecond), burst)
	}
	return l
}

// cell returns the cell of a client's network.
func (l *limiter) cell(client netip.Addr) *rate.Limiter {
	bits := 24
	if client.Is6() {
		bits = 56
	}
	network, _ := client.Prefix(bits) // fails only for more bits than the address has
	return l.cells[maphash.Comparable(l.seed, network)%uint64(len(l.cells))]
}

// allow counts a response to a client and reports whether it is within the rate.
func (l *limiter) allow(client netip.Addr, now time.Time) bool { return l.cell(client).AllowN(now, 1) }

// shouldSendTruncated is true for every second call: a limited client then gets a truncated response, as with BIND's
// slip.
func (l *limiter) shouldSendTruncated() bool { return l.parity.Add(1)%2 == 0 }
