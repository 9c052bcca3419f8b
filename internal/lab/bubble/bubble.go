// Package bubble runs subtests on the simulated clock of testing/synctest.
package bubble

import (
	"testing"
	"testing/synctest"
)

// Run runs a subtest in a bubble of its own. The subtest must enclose the bubble, since t.Run panics inside one.
func Run(t *testing.T, name string, test func(*testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}
