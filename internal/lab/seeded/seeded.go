// Package seeded makes a property test play the same cases in each run. Random ones are for bug hunting.
package seeded

import (
	"flag"
	"strconv"
	"testing"
)

// Rapid gives rapid a fixed seed and a number of checks until the test ends, unless the command line sets either. The
// settings are global, so no other test that uses rapid may run in parallel.
func Rapid(t testing.TB, checks int) {
	t.Helper()
	isGiven := false
	flag.Visit(func(f *flag.Flag) { isGiven = isGiven || f.Name == "rapid.checks" || f.Name == "rapid.seed" })
	if isGiven {
		return
	}
	for name, value := range map[string]string{"rapid.checks": strconv.Itoa(checks), "rapid.seed": "1"} {
		setting := flag.Lookup(name).Value
		was := setting.String()
		if err := setting.Set(value); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = setting.Set(was) })
	}
}
