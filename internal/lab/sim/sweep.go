package sim

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
)

// Sweep simulates scenarios, in parallel on all processors, and returns their results in
// order. It calls progress with the part of all connections that is done, from
// several goroutines but never two at once. The first error ends it.
func Sweep(ctx context.Context, scenarios []Scenario, progress func(done float64)) ([]Result, error) {
	var all, finished float64 // connections
	var mu sync.Mutex         // guards finished
	for _, sc := range scenarios {
		all += sc.Conns()
	}
	results := make([]Result, len(scenarios))
	err := Each(ctx, len(scenarios), func(ctx context.Context, i int) (err error) {
		conns := scenarios[i].Conns()
		before := 0.0
		advance := func(done float64) {
			mu.Lock()
			defer mu.Unlock()
			finished += (done - before) * conns
			before = done
			progress(finished / all)
		}
		results[i], err = Run(ctx, scenarios[i], advance)
		advance(1)
		return err
	})
	return results, err
}

// Each calls f with 0 to n-1, in parallel on all processors, and returns when all calls
// have returned. After an error, which it returns, or when ctx is done, it starts no more
// calls.
func Each(ctx context.Context, n int, f func(ctx context.Context, i int) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var next atomic.Int64
	var all sync.WaitGroup
	for range min(runtime.GOMAXPROCS(0), n) {
		all.Go(func() {
			for i := int(next.Add(1)) - 1; i < n && ctx.Err() == nil; i = int(next.Add(1)) - 1 {
				if err := f(ctx, i); err != nil {
					stop(err)
				}
			}
		})
	}
	all.Wait()
	return context.Cause(ctx)
}
