// Package pairwise shows missing locks to the race detector.
//
// The detector needs no collision, only two accesses that nothing orders. In a busy test, other
// calls order most accesses by accident. With only two calls at a time they cannot.
//
// Tests that use it have the build tag race, and Pairwise in their names.
package pairwise

import "sync"

// rounds is how often a pair runs. Some races show only if a certain call comes first.
const rounds = 4

// Run runs each call at the same time as each other call, and as itself.
func Run(calls ...func()) { After(func() {}, calls...) }

// After is like Run, but calls prepare before each pair.
func After(prepare func(), calls ...func()) {
	for range rounds {
		for _, a := range calls {
			for _, b := range calls {
				prepare()
				var both sync.WaitGroup
				both.Go(a)
				both.Go(b)
				both.Wait()
			}
		}
	}
}
