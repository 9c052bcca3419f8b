package persist

import (
	"context"
	"iter"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

const persistence = time.Minute

// idleClient is bound to a host, and has no connection.
var idleClient = choice.Template{Service: "web", Client: netip.MustParseAddr("203.0.113.1"), Frontend: netip.MustParseAddr("192.0.2.1"), Host: 7}

// runKeeper runs the Keeper of a router without peers and connections for a few seconds, during which it binds some
// clients. It returns the router's templates at the end, and its log.
func runKeeper(t *testing.T, file string, bound ...choice.Template) ([]choice.Template, string) {
	services := []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{idleClient.Frontend}}}
	engine, err := dpr.New(dpr.Config{Services: services, MaxFlows: 256})
	require.NoError(t, err)
	defer engine.Close()
	require.NoError(t, engine.Control().SetSnapshot("web", policies.Stay{}, new(lb.Snapshot), &choice.Constraints{Persistence: persistence}, time.Now()))
	noConnections := func(*frontends.Own, []cluster.Peer) (iter.Seq[dpr.FlowInfo], error) {
		return slices.Values([]dpr.FlowInfo{}), nil
	}
	var log strings.Builder
	k := New(engine, noConnections, nil, file, slog.New(slog.NewTextHandler(&log, nil)))
	k.Observe(State{
		Own:         &frontends.Own{Config: frontends.Config{Services: services}},
		Cluster:     new(cluster.Output),
		Persistence: map[string]time.Duration{"web": persistence},
	})
	k.Restore()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error)
	go func() { ended <- k.Run(ctx) }()
	time.Sleep(3 * time.Second)
	synctest.Wait()
	stop()
	require.NoError(t, <-ended)
	for i := range bound { // while the router takes its leave
		engine.Control().MergeTemplate(&bound[i], time.Now())
	}
	k.Save()
	return slices.Collect(engine.Control().Templates(time.Now())), log.String()
}

func TestIdleClientsSurviveInAFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "templates")
		require.NoError(t, os.WriteFile(file, []byte("damaged"), 0o600))
		_, log := runKeeper(t, file, idleClient)
		require.Contains(t, log, "cannot read to which hosts")

		time.Sleep(persistence / 2)
		restored, log := runKeeper(t, file)
		require.Empty(t, log)
		require.Len(t, restored, 1)
		require.Equal(t, idleClient.Client, restored[0].Client)
		require.Equal(t, idleClient.Host, restored[0].Host)

		time.Sleep(persistence / 2)
		restored, _ = runKeeper(t, file)
		require.Empty(t, restored, "the time without a router counts")
		require.NoFileExists(t, file)
	})
}
