package gossip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// However much had to be sent at once, a second later reports can be sent again.
func TestTokenBucketLimitsItsDebt(t *testing.T) {
	b := newTokenBucket(1000)
	require.True(t, b.hasTokens(start))
	b.spend(1000, start)
	require.False(t, b.hasTokens(start), "nothing is left")
	b.spend(500, start)
	require.False(t, b.hasTokens(start.Add(400*time.Millisecond)), "what was sent counts")
	require.True(t, b.hasTokens(start.Add(600*time.Millisecond)))
	b.spend(1_000_000, start.Add(time.Second))
	require.False(t, b.hasTokens(start.Add(1900*time.Millisecond)))
	require.True(t, b.hasTokens(start.Add(2100*time.Millisecond)))
}
