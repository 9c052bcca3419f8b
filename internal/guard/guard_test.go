package guard_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/guard"
)

// A goroutine that waits for its own children in a deferred call would otherwise hang in its panic for ever.
func TestPanicEndsAllGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		outer, _ := guard.WithCancel(t.Context())
		inner, _ := guard.WithCancel(context.WithoutCancel(outer))
		var work guard.Group
		work.Go(outer, func() { <-outer.Done() })
		work.Go(inner, func() {
			var children guard.Group
			defer children.Wait()
			children.Go(inner, func() { <-inner.Done() })
			panic("first")
		})
		err := work.Finish(time.Second)
		require.ErrorContains(t, err, "panic: first")
		require.ErrorContains(t, err, "guard_test.go")
		require.NotErrorIs(t, err, guard.ErrAbandoned)
		require.Equal(t, err, guard.Caught(outer))
	})
}

func TestOnlyAPanicLimitsTheWait(t *testing.T) {
	ctx, cancel := guard.WithCancel(t.Context())
	cancel(nil)
	var work guard.Group
	work.Go(ctx, func() { time.Sleep(20 * time.Millisecond) })
	require.NoError(t, work.Finish(0))

	var lock sync.Mutex
	defer lock.Unlock()
	work.Go(ctx, func() {
		lock.Lock()
		work.Go(ctx, lock.Lock)
		panic("with the lock")
	})
	require.ErrorIs(t, work.Finish(time.Millisecond), guard.ErrAbandoned)
}

func TestPanicGoesOnWithoutACatcher(t *testing.T) {
	require.Panics(t, func() {
		defer guard.Recover(t.Context())
		panic("nobody would learn of it")
	})
}
