package gossip

import (
	"sync"
	"time"
)

// budget is a token bucket of bytes. Traffic that cannot wait may overdraw it, other
// traffic asks first. It is never overdrawn by more than a second's worth. Otherwise, when
// two hundred hosts join a seed at once and it sends each of them megabytes, it could send
// no reports for minutes, and all would take it for dead.
type budget struct {
	perSecond float64

	mu   sync.Mutex
	left float64 // up to one second's worth
	at   time.Time
}

// spend takes n bytes.
func (b *budget) spend(n int, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill(now)
	b.left = max(b.left-float64(n), -b.perSecond)
}

// open reports whether there is anything left.
func (b *budget) open(now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill(now)
	return b.left > 0
}

func (b *budget) refill(now time.Time) {
	passed := max(now.Sub(b.at), 0) // centuries at first, so a new budget is full
	b.left = min(b.left+passed.Seconds()*b.perSecond, b.perSecond)
	b.at = now
}
