package node_test

import (
	"context"
	"sync"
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

// A host is closed once, however often Run is called, and is not used afterwards.
func TestRunsOnce(t *testing.T) {
	cfg, host := singleNodeParts()
	kernel := new(callCounter)
	n, err := node.NewRouter(cfg, host.WithSystem(kernel))
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	errs := make([]error, 8)
	var calls sync.WaitGroup
	for i := range errs {
		calls.Go(func() { errs[i] = n.Run(ctx) })
	}
	calls.Wait()
	refused := 0
	for _, err := range append(errs, n.Run(context.Background())) {
		if err != nil {
			require.ErrorContains(t, err, "Run or Close was called already")
			refused++
		}
	}
	require.Equal(t, len(errs), refused, "all but one")
	require.NoError(t, n.Close())
	require.Equal(t, 1, kernel.closed)
	kernel.changed, cfg.Services[0].Port = 0, 81
	require.ErrorContains(t, n.Reconfigure(cfg), "after Run has ended")
	require.Zero(t, kernel.changed)
}
