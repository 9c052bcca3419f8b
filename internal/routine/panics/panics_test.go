package panics_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/routine/panics"
)

// A goroutine that waits for its own children in a deferred call would otherwise hang in its panic for ever.
func TestPanicEndsAllGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		outer, _ := panics.WithCancel(t.Context())
		inner, _ := panics.WithCancel(context.WithoutCancel(outer))
		var work panics.Group
		work.Go(outer, func() { <-outer.Done() })
		work.Go(inner, func() {
			var children panics.Group
			defer children.Wait()
			children.Go(inner, func() { <-inner.Done() })
			panic("first")
		})
		err := work.Finish(time.Second)
		require.ErrorContains(t, err, "panic: first")
		require.ErrorContains(t, err, "panics_test.go")
		require.NotErrorIs(t, err, panics.ErrAbandoned)
		require.Equal(t, err, panics.Caught(outer))
	})
}

func TestOnlyAPanicLimitsTheWait(t *testing.T) {
	ctx, cancel := panics.WithCancel(t.Context())
	cancel(nil)
	var work panics.Group
	work.Go(ctx, func() { time.Sleep(20 * time.Millisecond) })
	require.NoError(t, work.Finish(0))

	var lock sync.Mutex
	defer lock.Unlock()
	work.Go(ctx, func() {
		lock.Lock()
		work.Go(ctx, lock.Lock)
		panic("with the lock")
	})
	require.ErrorIs(t, work.Finish(time.Millisecond), panics.ErrAbandoned)
}

func TestPanicGoesOnWithoutACatcher(t *testing.T) {
	require.Panics(t, func() {
		defer panics.Recover(t.Context())
		panic("nobody would learn of it")
	})
}
