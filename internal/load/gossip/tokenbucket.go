package gossip

import (
	"time"

	"golang.org/x/time/rate"
)

// A tokenBucket limits the bytes that a host sends. Traffic that cannot wait may overdraw it; other traffic
// checks it first. The debt is limited to a second's worth. Otherwise, when two hundred hosts join a seed at
// once and it sends each of them megabytes, it could send no reports for minutes, and all would consider it
// dead. So the limiter holds two seconds' worth, of which the lower half is the overdraft.
type tokenBucket struct{ limiter *rate.Limiter }

func newTokenBucket(perSecond int) *tokenBucket {
	perSecond = min(perSecond, 1<<29) // twice as much must fit into an int
	return &tokenBucket{rate.NewLimiter(rate.Limit(perSecond), 2*perSecond)}
}

// spend takes n bytes, or as many as the overdraft allows.
func (b *tokenBucket) spend(n int, now time.Time) {
	available := int(b.limiter.TokensAt(now))
	b.limiter.ReserveN(now, max(min(n, available), 0))
}

// balance returns how many bytes may be sent without a debt.
func (b *tokenBucket) balance(now time.Time) float64 {
	return b.limiter.TokensAt(now) - float64(b.limiter.Limit())
}

// hasTokens reports whether there is anything left.
func (b *tokenBucket) hasTokens(now time.Time) bool { return b.balance(now) > 0 }
