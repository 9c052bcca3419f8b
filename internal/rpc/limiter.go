package rpc

import (
	"context"
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/carom-dpr/carom/internal/routine/cadence"
)

const (
	// An account earns a nanosecond of processor time every costFactor nanoseconds, which is a tenth of a processor.
	costFactor = 10
	// maxBurst is how much an account may use at once. A host that has lost its state makes many calls at first.
	maxBurst = time.Second
	// maxCharge is the most that one call costs. The wait for it takes half of CallTimeout, so the next call can finish.
	maxCharge = CallTimeout / 2 / costFactor
	// callCost is what a call costs outside of its handler, in TLS and HTTP.
	callCost = 100 * time.Microsecond
	// Once there are sweepThreshold accounts, those that have their whole allowance left are forgotten.
	sweepThreshold = 1024
)

// An account is one lane of one caller. Processor time is charged to accounts.
type account struct {
	caller string // its verified ID
	lane   Lane
}

// cpuLimiter limits how much processor time each account can use. A token is a nanosecond.
type cpuLimiter struct {
	mu       sync.Mutex
	accounts map[account]*rate.Limiter
}

// charge records the time that an account has used, and returns how long the account must wait before it may
// call again. A single call never delays the next one, since it may have taken long for other reasons.
func (l *cpuLimiter) charge(from account, d time.Duration) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.accounts) >= sweepThreshold {
		maps.DeleteFunc(l.accounts, func(_ account, a *rate.Limiter) bool { return a.Tokens() >= float64(maxBurst) })
	}
	if l.accounts[from] == nil {
		l.accounts[from] = rate.NewLimiter(rate.Every(costFactor), int(maxBurst))
	}
	return l.accounts[from].ReserveN(time.Now(), int(min(d, maxCharge))).Delay()
}

// wait waits until the account may call, or ctx is done.
func (l *cpuLimiter) wait(ctx context.Context, from account) error {
	// A charge of 0 only asks how long the wait still is.
	for d := l.charge(from, 0); d > 0 && ctx.Err() == nil; d = l.charge(from, 0) {
		cadence.Sleep(ctx, d)
	}
	return ctx.Err()
}
