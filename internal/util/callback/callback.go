// Package callback calls the functions of a program that embeds carom, and gives up on those that hang.
package callback

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/util/panics"
)

// ErrStuck means that a call has not returned in time, or that an earlier one still has not.
var ErrStuck = errors.New("the call does not return")

// A Guard makes the calls of one function, one at a time. The zero Guard is ready.
type Guard struct {
	isBusy atomic.Bool
}

// steps is into how many waits a limit is divided. So a process that was frozen does not take its own lateness for a
// stuck call.
const steps = 8

// Call calls f on another goroutine, and waits for it until limit has passed after ctx is done. While a call is stuck,
// further ones fail at once, so that they do not pile up. A panic in f goes on in the caller, with its stack.
func Call[T any](ctx context.Context, g *Guard, limit time.Duration, f func() T) (_ T, err error) {
	var none, result T
	if g.isBusy.Swap(true) {
		return none, ErrStuck
	}
	catching, cancel := panics.WithCancel(context.Background())
	defer cancel(nil)
	returned := make(chan struct{})
	new(panics.Group).Go(catching, func() { // Nobody waits for the group, since f may never return.
		defer close(returned)
		defer g.isBusy.Store(false)
		defer panics.Recover(catching) // The caller must find the panic when it wakes up.
		result = f()
	})
	if !await(ctx, returned, limit) {
		return none, ErrStuck
	}
	if caught := panics.Caught(catching); caught != nil {
		panic(caught)
	}
	return result, nil
}

// Within is Call with a limit that begins at once.
func Within[T any](g *Guard, limit time.Duration, f func() T) (T, error) {
	done, cancel := context.WithCancel(context.Background())
	cancel()
	return Call(done, g, limit, f)
}

func await(ctx context.Context, returned <-chan struct{}, limit time.Duration) (hasReturned bool) {
	select {
	case <-returned:
		return true
	case <-ctx.Done():
	}
	for range steps {
		select {
		case <-returned:
			return true
		case <-time.After(limit / steps):
		}
	}
	return false
}
