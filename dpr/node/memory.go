package node

import (
	"fmt"
	"io/fs"
	"os"
	"sync"

	"github.com/carom-dpr/carom/dpr"
)

// defaultMaxFlows is found only once, since Reconfigure cannot change Config.MaxFlows.
var defaultMaxFlows = sync.OnceValue(func() int { return fitFlows(os.DirFS("/")) })

// fitFlows returns the number of flows that suits a host's memory. BPF's maps take 48 bytes for each, even while they
// are empty.
func fitFlows(root fs.FS) int {
	const minFlows, memoryPerFlow = 1 << 16, 16 << 10
	flows := dpr.DefaultMaxFlows
	for _, limit := range []struct {
		file, format string
		unit         uint64
	}{{"proc/meminfo", "MemTotal: %d", 1 << 10}, {"sys/fs/cgroup/memory.max", "%d", 1}} {
		var n uint64
		text, _ := fs.ReadFile(root, limit.file) // without a number there is no such limit
		_, err := fmt.Sscanf(string(text), limit.format, &n)
		for err == nil && flows > minFlows && uint64(flows/2) >= n*limit.unit/memoryPerFlow {
			flows /= 2
		}
	}
	return flows
}
