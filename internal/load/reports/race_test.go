//go:build race

package reports

import "runtime"

// When timers of a synctest bubble run on two processors at once, they sometimes corrupt
// the race detector's own memory: https://go.dev/issue/78156. On one processor races are
// still found, since the detector looks at the order of events, not at what happens at
// once.
func init() { runtime.GOMAXPROCS(1) }
