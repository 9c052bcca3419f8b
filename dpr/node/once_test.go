package node_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
)

// callCounter counts the calls to a kernel.
type callCounter struct {
	datapathtest.Idle
	closed, changed int
}

func (u *callCounter) Close() error               { u.closed++; return nil }
func (u *callCounter) Apply(datapath.State) error { u.changed++; return nil }

func TestEndedRouterChangesNothing(t *testing.T) {
	cfg, host := singleNodeParts()
	kernel := new(callCounter)
	n, err := node.NewRouter(cfg, host.WithSystem(kernel))
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, n.Run(ctx))
	require.Equal(t, 1, kernel.closed)
	kernel.changed, cfg.Services[0].Port = 0, 81
	require.ErrorContains(t, n.Reconfigure(cfg), "after Run has ended")
	require.Zero(t, kernel.changed)
}
