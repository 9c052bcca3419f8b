package command

import (
	"runtime/debug"
	"sync"
)

// release is the version of a release, which the linker sets.
var release string

// version returns the version of the program: that of the release, or the one that the go command has
// recorded.
var version = sync.OnceValue(func() string {
	if release != "" {
		return release
	}
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" {
		return info.Main.Version
	}
	return "unknown"
})
