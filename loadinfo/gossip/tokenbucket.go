package gossip

import (
	"sync"
	"time"
)

// A tokenBucket limits the bytes that a host sends. Traffic that cannot wait may overdraw it; other traffic
// checks it first. The debt is limited to a second's worth. Otherwise, when two hundred hosts join a seed at
// once and it sends each of them megabytes, it could send no reports for minutes, and all would consider it
// dead.
type tokenBucket struct {
	perSecond float64

	mu         sync.Mutex
	tokens     float64 // up to one second's worth
	refilledAt time.Time
}

// spend takes n bytes.
func (b *tokenBucket) spend(n int, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill(now)
	b.tokens = max(b.tokens-float64(n), -b.perSecond)
}

// hasTokens reports whether there is anything left.
func (b *tokenBucket) hasTokens(now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill(now)
	return b.tokens > 0
}

func (b *tokenBucket) refill(now time.Time) {
	passed := max(now.Sub(b.refilledAt), 0) // centuries at first, so a new budget is full
	b.tokens = min(b.tokens+passed.Seconds()*b.perSecond, b.perSecond)
	b.refilledAt = now
}
