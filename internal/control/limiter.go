package control

import (
	"context"
	"maps"
	"sync"
	"time"
)

const (
	// On average, an account may use a tenth of a processor, and maxBurst at once: a host
	// that has lost its state makes many calls at first.
	costFactor = 10
	maxBurst   = time.Second
	// callCost is the minimum cost of a call: otherwise a host could send thousands of empty ones a second.
	callCost = 100 * time.Microsecond
	// With sweepThreshold accounts, those that no longer have to wait are forgotten.
	sweepThreshold = 1024
)

// An account is whom processor time is charged to.
type account struct {
	caller string // its verified ID
	lane   Lane
}

// cpuLimiter limits how much processor time each account can use. For each account it stores when
// its debt will be paid off.
type cpuLimiter struct {
	mu        sync.Mutex
	paidOffAt map[account]time.Time
}

// charge records the time that an account has used. A single call never delays the next
// one, since it may have taken long for other reasons.
func (l *cpuLimiter) charge(from account, d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if len(l.paidOffAt) >= sweepThreshold {
		maps.DeleteFunc(l.paidOffAt, func(_ account, t time.Time) bool { return t.Before(now) })
	}
	if l.paidOffAt[from].Before(now) {
		l.paidOffAt[from] = now
	}
	l.paidOffAt[from] = l.paidOffAt[from].Add(costFactor * min(d, maxBurst))
}

// delay returns how long an account has to wait before it may call again.
func (l *cpuLimiter) delay(from account) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(time.Until(l.paidOffAt[from].Add(-costFactor*maxBurst)), 0)
}

// wait waits until the account may call, or ctx is done.
func (l *cpuLimiter) wait(ctx context.Context, from account) error {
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
