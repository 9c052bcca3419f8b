package control

import (
	"context"
	"maps"
	"net/netip"
	"sync"
	"time"
)

const (
	// On average, an address may use a tenth of a processor, and longAtOnce at once: a host
	// that has lost its state asks many questions at first.
	restFactor = 10
	longAtOnce = time.Second
	// The minimum cost of connections and questions: otherwise somebody could send thousands
	// of empty questions a second.
	handshakeWork = time.Millisecond
	questionWork  = 100 * time.Microsecond
	// With manyDebtors addresses, those that no longer have to wait are forgotten.
	manyDebtors = 1024
)

// work limits how much processor time each address can use. For each address it stores when
// its debt will be paid off.
type work struct {
	mu     sync.Mutex
	rested map[netip.Addr]time.Time
}

// spend records the time that an address has used. A single question never delays the next
// one, since it may have taken long for other reasons.
func (w *work) spend(from netip.Addr, d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	if len(w.rested) >= manyDebtors {
		maps.DeleteFunc(w.rested, func(_ netip.Addr, t time.Time) bool { return t.Before(now) })
	}
	if w.rested[from].Before(now) {
		w.rested[from] = now
	}
	w.rested[from] = w.rested[from].Add(restFactor * min(d, longAtOnce))
}

// pause returns how long an address has to wait before it may ask again.
func (w *work) pause(from netip.Addr) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return max(time.Until(w.rested[from].Add(-restFactor*longAtOnce)), 0)
}

// wait waits until the address may ask, or ctx is done.
func (w *work) wait(ctx context.Context, from netip.Addr) error {
	for {
		d := w.pause(from)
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
