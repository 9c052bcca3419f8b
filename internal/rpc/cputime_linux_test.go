package rpc

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// Only work counts, not the time spent waiting for a response.
func TestMeasureCPU(t *testing.T) {
	work := func() {
		for began := threadTime(); threadTime()-began < 2*time.Millisecond; {
		}
	}
	require.GreaterOrEqual(t, measureCPU(work), 2*time.Millisecond)
	require.Less(t, measureCPU(func() { <-time.After(100 * time.Millisecond) }), 50*time.Millisecond)
}

// Otherwise the work of other goroutines would count.
func TestMeasureCPULocksItsThread(t *testing.T) {
	measureCPU(func() {
		own, other := unix.Gettid(), make(chan int)
		for range 10 {
			go func() { other <- unix.Gettid() }()
			require.NotEqual(t, own, <-other)
		}
	})
}
