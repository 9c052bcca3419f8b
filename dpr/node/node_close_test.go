package node_test

import (
	"log/slog"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/platform"
)

// A machineWithParts has the parts for one router, and no servers.
type machineWithParts struct {
	platform.Machine
	parts platform.Parts
}

func (m machineWithParts) OpenParts(platform.Config) (platform.Parts, error) { return m.parts, nil }

// The command calls Close when it restarts. A drain would then move the host's UDP sessions and bound clients.
func TestCloseBeginsNoDrain(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	for range 20 { // Contexts end in a random order.
		cfg, parts := singleNodeParts()
		cfg.Logger = slog.New(slog.DiscardHandler)
		n, err := node.StartOn(machineWithParts{parts: parts}, cfg)
		require.NoError(t, err)
		time.Sleep(10 * time.Millisecond) // The router begins to run. If it is late, this round only shows less.
		hasDrained, err := n.CloseSlowly()
		require.NoError(t, err)
		require.False(t, hasDrained)
	}
}
