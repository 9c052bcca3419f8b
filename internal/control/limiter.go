package control

import (
	"context"
	"maps"
	"net/netip"
	"sync"
	"time"
)

const (
	// On average, an address may use a tenth of a processor, and maxBurst at once: a host
	// that has lost its state makes many calls at first.
	costFactor = 10
	maxBurst   = time.Second
	// The minimum cost of connections and calls: otherwise somebody could send thousands
	// of empty calls a second.
	handshakeCost = time.Millisecond
	callCost      = 100 * time.Microsecond
	// With sweepThreshold addresses, those that no longer have to wait are forgotten.
	sweepThreshold = 1024
)

// cpuLimiter limits how much processor time each address can use. For each address it stores when
// its debt will be paid off.
type cpuLimiter struct {
	mu        sync.Mutex
	paidOffAt map[netip.Addr]time.Time
}

// charge records the time that an address has used. A single call never delays the next
// one, since it may have taken long for other reasons.
func (l *cpuLimiter) charge(from netip.Addr, d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if len(l.paidOffAt) >= sweepThreshold {
		maps.DeleteFunc(l.paidOffAt, func(_ netip.Addr, t time.Time) bool { return t.Before(now) })
	}
	if l.paidOffAt[from].Before(now) {
		l.paidOffAt[from] = now
	}
	l.paidOffAt[from] = l.paidOffAt[from].Add(costFactor * min(d, maxBurst))
}

// delay returns how long an address has to wait before it may call again.
func (l *cpuLimiter) delay(from netip.Addr) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(time.Until(l.paidOffAt[from].Add(-costFactor*maxBurst)), 0)
}

// wait waits until the address may call, or ctx is done.
func (l *cpuLimiter) wait(ctx context.Context, from netip.Addr) error {
	for {
		d := l.delay(from)
		if d == 0 {
			return ctx.Err()
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(d):
		}
	}
}
