// Package panics keeps a panic in one of the library's goroutines from ending the program that embeds it.
//
// Whoever can deal with a panic, usually by starting again, makes a context with [WithCancel]. Goroutines are started
// by a [Group], with that context or one that derives from it. A panic in any of them then cancels the context.
package panics

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
)

// A catcher holds the first panic under one context.
type catcher struct {
	parent *catcher
	cancel context.CancelCauseFunc
	// caught is cancelled only by a panic, which is its cause.
	caught context.Context
	record context.CancelCauseFunc
}

type catcherKey struct{}

func catcherOf(ctx context.Context) *catcher {
	c, _ := ctx.Value(catcherKey{}).(*catcher)
	return c
}

// WithCancel is context.WithCancelCause, but a panic cancels the context, too. That includes panics under derived
// contexts that have dropped its cancellation.
func WithCancel(parent context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	c := &catcher{parent: catcherOf(parent), cancel: cancel}
	c.caught, c.record = context.WithCancelCause(context.Background())
	return context.WithValue(ctx, catcherKey{}, c), cancel
}

// Caught returns the first panic under a context of WithCancel as an error, with its stack, or nil.
func Caught(ctx context.Context) error { return context.Cause(catcherOf(ctx).caught) }

// Recover must be deferred directly. It ends a panic, and cancels the contexts of WithCancel from which ctx derives.
// If there is none, the panic goes on.
func Recover(ctx context.Context) {
	if c := catcherOf(ctx); c != nil {
		c.report(recover())
	}
}

func (c *catcher) report(value any) {
	if value == nil {
		return
	}
	for err := fmt.Errorf("panic: %v\n\n%s", value, debug.Stack()); c != nil; c = c.parent {
		c.record(err)
		c.cancel(err)
	}
}

// A Group is a sync.WaitGroup whose goroutines defer [Recover]. The zero Group is ready for use.
type Group struct {
	running sync.WaitGroup
	catcher atomic.Pointer[catcher] // of the latest goroutine
}

// Go calls f on a new goroutine.
func (g *Group) Go(ctx context.Context, f func()) {
	g.catcher.Store(catcherOf(ctx))
	g.running.Go(func() {
		defer Recover(ctx)
		f()
	})
}

// Wait waits for the goroutines. If it is deferred and its caller panics, it first cancels their context, since they
// would not end otherwise.
func (g *Group) Wait() {
	if c := g.catcher.Load(); c != nil {
		if value := recover(); value != nil {
			c.report(value)
			defer panic(value)
		}
	}
	g.running.Wait()
}

// ErrAbandoned means that goroutines have not ended after a panic, so they may hold locks for ever.
var ErrAbandoned = errors.New("goroutines are stuck after the panic")

// Finish is Wait for goroutines under a context of WithCancel. It returns what Caught returns. After a panic it waits
// only for the given time, because the panic may have left a lock held; the error then wraps ErrAbandoned.
func (g *Group) Finish(limit time.Duration) error {
	ended := make(chan struct{})
	caught := g.catcher.Load().caught
	go func() {
		defer close(ended)
		g.running.Wait()
	}()
	select {
	case <-ended:
	case <-caught.Done():
		select {
		case <-ended:
		case <-time.After(limit):
			return errors.Join(context.Cause(caught), ErrAbandoned)
		}
	}
	return context.Cause(caught)
}
