// Package callback calls the functions of a program that embeds carom, and gives up on those that hang.
package callback

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/routine/panics"
)

// ErrStuck means that a call has not returned in time, or that an earlier one still has not.
var ErrStuck = errors.New("the call does not return")

// A Deadline remembers that a function is still in a call, which may have outlasted its limit. The zero Deadline is ready.
type Deadline struct {
	isBusy atomic.Bool
}

// steps is into how many waits a limit is divided. So a process that was frozen does not take its own lateness for a
// stuck call.
const steps = 8

// Call calls f on another goroutine, and waits for it until limit has passed after ctx is done. While a call is stuck,
// further ones fail at once, so that they do not pile up. A panic in f goes on in the caller, with its stack.
func Call[T any](ctx context.Context, d *Deadline, limit time.Duration, f func() T) (_ T, err error) {
	var none, result T
	if d.isBusy.Swap(true) {
		return none, ErrStuck
	}
	catching, cancel := panics.WithCancel(context.Background())
	defer cancel(nil)
	returned := make(chan struct{})
	new(panics.Group).Go(catching, func() { // Nobody waits for the group, since f may never return.
		defer close(returned)
		defer d.isBusy.Store(false)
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
func Within[T any](d *Deadline, limit time.Duration, f func() T) (T, error) {
	done, cancel := context.WithCancel(context.Background())
	cancel()
	return Call(done, d, limit, f)
}

func await(ctx context.Context, returned <-chan struct{}, limit time.Duration) (hasReturned bool) {
	select {
	case <-returned:
		return true
	case <-ctx.Done():
		return awaitWithin(returned, limit)
	}
}

func awaitWithin(returned <-chan struct{}, limit time.Duration) (hasReturned bool) {
	for range steps {
		select {
		case <-returned:
			return true
		case <-time.After(limit / steps):
		}
	}
	return false
}

// A Watch notices a stuck call that cannot be given up, because its caller holds a lock or is on the packets' path.
// The zero Watch is ready. Several goroutines may call Begin at once.
type Watch struct {
	latest atomic.Pointer[Calls] // the calls that have begun since the last TakeBegun
}

// Calls counts the running calls that have begun in one span of time.
type Calls struct{ running atomic.Int64 }

// Begin notes a call of the program. Write "defer w.Begin().End()" before it.
func (w *Watch) Begin() *Calls {
	calls := w.latest.Load()
	if calls == nil {
		w.latest.CompareAndSwap(nil, new(Calls))
		calls = w.latest.Load()
	}
	calls.running.Add(1)
	return calls
}

// End notes that a call has returned.
func (c *Calls) End() { c.running.Add(-1) }

// AreRunning reports whether one of the calls has yet to return. c may be nil.
func (c *Calls) AreRunning() bool { return c != nil && c.running.Load() > 0 }

// TakeBegun returns the calls that have begun since it was last called, or nil. Later calls are counted apart from these.
func (w *Watch) TakeBegun() *Calls { return w.latest.Swap(new(Calls)) }

// Await waits until done is closed, however long that takes. It returns ErrStuck instead if one call of the program
// lasts for longer than limit, and does so within twice that time. Only one goroutine at a time may call it.
func (w *Watch) Await(done <-chan struct{}, limit time.Duration) error {
	for {
		earlier := w.TakeBegun()
		if awaitWithin(done, limit) {
			return nil
		}
		if earlier.AreRunning() {
			return ErrStuck
		}
	}
}

// Logger returns a logger that writes to another, and whose calls are watched.
func (w *Watch) Logger(to *slog.Logger) *slog.Logger { return slog.New(logHandler{to.Handler(), w}) }

type logHandler struct {
	slog.Handler
	watch *Watch
}

func (h logHandler) Handle(ctx context.Context, r slog.Record) error {
	defer h.watch.Begin().End()
	return h.Handler.Handle(ctx, r)
}

func (h logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return logHandler{h.Handler.WithAttrs(attrs), h.watch}
}

func (h logHandler) WithGroup(name string) slog.Handler {
	return logHandler{h.Handler.WithGroup(name), h.watch}
}
