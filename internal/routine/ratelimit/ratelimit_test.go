package ratelimit

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLimiterAllowsItsBurstAndThenItsRate(t *testing.T) {
	const burst = 3
	var l Limiter
	allowedAt := func(now time.Duration) (n int) {
		for l.Allow(now, time.Second, burst) {
			n++
		}
		return n
	}
	require.Equal(t, burst, allowedAt(0))
	require.Zero(t, allowedAt(time.Second-1))
	require.Equal(t, 1, allowedAt(time.Second))
	require.Equal(t, burst, allowedAt(time.Hour))
}
