package persist

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func TestPeerBindsOnlyItsOwnClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own, theirs := []netip.Addr{netip.MustParseAddr("192.0.2.1")}, []netip.Addr{netip.MustParseAddr("192.0.2.2")}
		services := []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: own}}
		engine, err := dpr.New(dpr.Config{Services: services})
		require.NoError(t, err)
		defer engine.Close()
		require.NoError(t, engine.Control().SetPeers([]dpr.Peer{{Name: "b", Addrs: theirs, Counterparts: []dpr.Counterpart{{Service: "web", Frontend: theirs[0], Local: own[0]}}}}))
		require.NoError(t, engine.Control().SetSnapshot("web", policies.Stay{}, new(lb.Snapshot), &choice.Constraints{Persistence: time.Minute}, time.Now()))
		k := New(engine, nil, nil, "", nil)
		k.Observe(State{
			Own:     &frontends.Own{Config: frontends.Config{Services: services}},
			Cluster: &cluster.Output{Peers: []cluster.Peer{{Member: &reports.Member{ID: "b", Frontends: theirs}}}},
		})
		group := func(frontend string, idle ...uint32) templateGroup {
			return templateGroup{templateGroupKey{Service: "web", Frontend: netip.MustParseAddr(frontend)}, []netip.Addr{netip.MustParseAddr("203.0.113.1")}, idle}
		}
		store := func(from string, groups ...templateGroup) error {
			_, err := k.storeCopies(t.Context(), from, groups)
			return err
		}
		require.NoError(t, store("b", templateGroup{}, group("192.0.2.1", 0), group("192.0.2.77", 0), group("192.0.2.2"), group("192.0.2.2", 1<<31)))
		require.Error(t, store("stranger", group("192.0.2.2", 5)))
		require.Empty(t, slices.Collect(k.engine.Templates(time.Now())))

		require.NoError(t, store("b", group("192.0.2.2", 5)))
		copies, err := k.listTemplates(t.Context(), "b", theirs)
		require.NoError(t, err)
		require.Equal(t, []templateGroup{group("192.0.2.2", 5)}, copies)
	})
}

// A takeover is announced only after Fetch has returned.
func TestSlowFetchGoesOnInTheBackground(t *testing.T) {
	const roundTrip = 10 * time.Millisecond
	for name, tt := range map[string]struct {
		stalls    int // how many calls get no response
		wait      time.Duration
		templates int // in the end
	}{
		"the peer responds":     {wait: roundTrip, templates: 1},
		"the first call stalls": {stalls: 1, wait: maxFetchWait, templates: 1},
		"all calls stall":       {stalls: 9, wait: maxFetchWait},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				addrs := []netip.Addr{netip.MustParseAddr("192.0.2.1")}
				engine, err := dpr.New(dpr.Config{Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: addrs}}})
				require.NoError(t, err)
				defer engine.Close()
				constraints := &choice.Constraints{Persistence: time.Minute}
				require.NoError(t, engine.Control().SetSnapshot("web", policies.Stay{}, new(lb.Snapshot), constraints, time.Now()))
				calls := 0
				call := func(ctx context.Context, _ rpc.Target, _ string, _, response any) error {
					calls++
					if calls <= tt.stalls {
						<-ctx.Done()
						return ctx.Err()
					}
					time.Sleep(roundTrip)
					bound := choice.Template{Service: "web", Client: netip.MustParseAddr("203.0.113.1"), Frontend: addrs[0]}
					*response.(*[]templateGroup) = groupTemplates([]choice.Template{bound}, 0)
					return nil
				}
				k := New(engine, nil, call, "", nil)
				k.Observe(State{Cluster: new(cluster.Output), Persistence: map[string]time.Duration{"web": time.Minute}})

				defer k.AwaitFetches()
				began := time.Now()
				k.Fetch(t.Context(), rpc.Target{ID: "b"}, addrs)
				require.Equal(t, tt.wait, time.Since(began))
				require.Equal(t, tt.stalls > 0, k.IsUnsynced(), "what is bound meanwhile must give way to the peer's templates")

				k.Fetch(t.Context(), rpc.Target{ID: "b"}, addrs)
				k.AwaitFetches()
				require.Equal(t, 2, calls, "two fetches, or two tries of the one that is under way")
				require.False(t, k.IsUnsynced())
				require.Len(t, slices.Collect(k.engine.Templates(time.Now())), tt.templates)
			})
		})
	}
}

func TestOnlyAServerThatWorksGetsCopies(t *testing.T) {
	for report, want := range map[[2]bool]bool{{false, false}: false, {true, false}: true, {false, true}: true} {
		m := &reports.Member{Services: []reports.ServiceReport{{ID: reports.HashService("web"), Healthy: report[0], Slow: report[1]}}}
		require.Equal(t, want, isServing(m, "web"), report)
		require.False(t, isServing(m, "mail"))
	}
}
