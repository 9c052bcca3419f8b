package inspect

import (
	"runtime/debug"
	"sync"
)

// Release is the version of a release of the command, which the linker sets.
var Release string

// Version returns the version of carom in this program: that of the release, or the one that the go command has
// recorded.
var Version = sync.OnceValue(func() string {
	if Release != "" {
		return Release
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, m := range append([]*debug.Module{&info.Main}, info.Deps...) {
			if m.Path != "github.com/carom-dpr/carom" {
				continue
			}
			if m.Replace != nil { // A clone need not be the release that go.mod requires.
				m = m.Replace
			}
			if m.Version != "" {
				return m.Version
			}
		}
	}
	return "unknown"
})
