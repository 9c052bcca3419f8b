package node

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestFlowsFitTheMemory(t *testing.T) {
	for name, c := range map[string]struct {
		host, container string
		want            int
	}{
		"unknown":     {"", "", 1 << 20},
		"2 GB":        {"MemTotal:   2014464 kB\n", "max\n", 1 << 17},
		"64 GB":       {"MemTotal:  65000000 kB\n", "", 1 << 20},
		"a container": {"MemTotal:  65000000 kB\n", "134217728\n", 1 << 16},
	} {
		root := fstest.MapFS{"proc/meminfo": {Data: []byte(c.host)}, "sys/fs/cgroup/memory.max": {Data: []byte(c.container)}}
		require.Equal(t, c.want, fitFlows(root), name)
	}
}
