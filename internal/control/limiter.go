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
	// that has lost its state asks many questions at first.
	costFactor = 10
	maxBurst   = time.Second
	// The minimum cost of connections and questions: otherwise somebody could send thousands
	// of empty questions a second.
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

// charge records the time that an address has used. A single question never delays the next
// one, since it may have taken long for other reasons.
func (w *cpuLimiter) charge(from netip.Addr, d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	if len(w.paidOffAt) >= sweepThreshold {
		maps.DeleteFunc(w.paidOffAt, func(_ netip.Addr, t time.Time) bool { return t.Before(now) })
	}
	if w.paidOffAt[from].Before(now) {
		w.paidOffAt[from] = now
	}
	w.paidOffAt[from] = w.paidOffAt[from].Add(costFactor * min(d, maxBurst))
}

// delay returns how long an address has to wait before it may ask again.
func (w *cpuLimiter) delay(from netip.Addr) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return max(time.Until(w.paidOffAt[from].Add(-costFactor*maxBurst)), 0)
}

// wait waits until the address may ask, or ctx is done.
func (w *cpuLimiter) wait(ctx context.Context, from netip.Addr) error {
	for {
		d := w.delay(from)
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
