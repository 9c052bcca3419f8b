package userspace

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAwaitRequests(t *testing.T) {
	const ms = time.Millisecond
	for name, tt := range map[string]struct {
		lasts, delay time.Duration
		leavesTime   bool
	}{
		"none is under way":        {0, 0, true},
		"a quick one":              {50 * ms, 100 * ms, true},
		"one that needs two looks": {150 * ms, 200 * ms, true},
		"a slow one":               {750 * ms, 800 * ms, false},
		"a stream":                 {time.Hour, 900 * ms, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				require.Equal(t, tt.leavesTime, awaitRequests(func(now time.Time) int {
					if now.Sub(began) < tt.lasts {
						return 1
					}
					return 0
				}))
				require.Equal(t, tt.delay, time.Since(began))
			})
		})
	}
}
