// Package bubble has shorthands for tests that run on the simulated clock of testing/synctest.
package bubble

import (
	"testing"
	"testing/synctest"
	"time"
)

// Run runs a subtest in a bubble of its own. The subtest must enclose the bubble, since t.Run panics inside one.
func Run(t *testing.T, name string, test func(*testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

// Advance lets d go by, and waits until the other goroutines have done what is due by then.
func Advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
