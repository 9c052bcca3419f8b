package node

import (
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"sync"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
)

// defaultMaxFlows is found only once, since Reconfigure cannot change Config.MaxFlows.
var defaultMaxFlows = sync.OnceValue(func() int { return fitFlows(os.DirFS("/")) })

// fitFlows returns the number of flows that suits a host's memory. BPF's maps take 48 bytes for each, even while they
// are empty.
func fitFlows(root fs.FS) int {
	const (
		minFlows      = 1 << 16
		memoryPerFlow = 16 << 10 // bytes of the host's memory that justify room for one flow
	)
	limits := []struct {
		file, format string
		unit         uint64 // in bytes
	}{
		{file: "proc/meminfo", format: "MemTotal: %d", unit: 1 << 10},
		{file: "sys/fs/cgroup/memory.max", format: "%d", unit: 1},
	}
	flows := dpr.DefaultMaxFlows
	for _, limit := range limits {
		var memory uint64
		text, _ := fs.ReadFile(root, limit.file)
		if _, err := fmt.Sscanf(string(text), limit.format, &memory); err != nil {
			continue // Without a file or a number, there is no such limit.
		}
		enough := memory * limit.unit / memoryPerFlow
		for flows > minFlows && uint64(flows/2) >= enough {
			flows /= 2
		}
	}
	return flows
}

// tableUsage returns how full the tables of the engine and of the datapath are.
func (n *router) tableUsage(stats *datapath.Stats) map[flowcount.Table]flowcount.Usage {
	usage := n.engine.Control().Usage()
	maps.Copy(usage, stats.Tables)
	return usage
}

// fillingTables are the tables of which the log has warned, and which have not been half empty since.
type fillingTables map[flowcount.Table]bool

// update warns of each table whose usage has become high.
func (f *fillingTables) update(usage map[flowcount.Table]flowcount.Usage, log *slog.Logger) {
	was := *f
	now := fillingTables{}
	for table, u := range usage {
		switch {
		case was[table]:
			now[table] = u.Share() > 0.5
		case u.IsHigh():
			now[table] = true
			log.Warn(u.Advice(table), "event", "table-filling")
		}
	}
	*f = now
}
