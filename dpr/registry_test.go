package dpr_test

import (
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/lb"
)

// A service that goes and comes back finds its old flows: they are counted for as long as
// they are in the table.
func TestFlowsOfAServiceThatComesBack(t *testing.T) {
	web := []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{vip.Addr()}}}
	for name, tt := range map[string]struct {
		away time.Duration
		left int32
	}{
		"before they end": {0, 1},
		"when they ended": {time.Hour, 0},
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, dpr.Config{})
			b.choose("self")
			require.Equal(t, dpr.ToStack, b.fromNetwork(tcp(syn, 1, 0)).Verdict)
			require.NoError(t, b.SetServices(nil))
			b.advance(tt.away)
			require.NoError(t, b.SetServices(web))
			b.advance(0)
			require.Equal(t, tt.left, b.Control().Load.Service("web").Serving.Load())
			require.Equal(t, uint64(1), b.Stats().Services["web"].Served, "since the engine was made")
			b.advance(time.Hour)
			require.Zero(t, b.countFlows())
			require.Zero(t, b.Control().Load.Service("web").Serving.Load())
		})
	}
}

// A service that comes back has no policy until it gets a snapshot again.
func TestAServiceThatComesBackHasNoSnapshot(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	b.requireForward(b.fromNetwork(tcp(syn, 1, 0)), "h2")
	require.NoError(t, b.SetServices(nil))
	require.NoError(t, b.SetServices([]dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{vip.Addr()}}}))
	other := netip.AddrPortFrom(client.Addr(), client.Port()+1)
	require.Equal(t, dpr.ToStack, b.fromNetwork(dprtest.TCP(other, vip, dprtest.Options{Flags: syn})).Verdict)
}

// Refused services leave nothing behind.
func TestServicesAfterRefusedOnes(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	bad := dpr.Service{Name: "new", Proto: dpr.TCP, Addrs: []netip.Addr{vip.Addr()}}
	require.Error(t, b.SetServices([]dpr.Service{bad}))
	require.Zero(t, b.Control().Load.Open("h2", "new"))
	b.requireForward(b.fromNetwork(tcp(syn, 1, 0)), "h2") // nothing changed
	require.Error(t, b.Control().Placement.SetSnapshot("new", b.policy, &lb.Snapshot{}, nil, b.now))
	require.Zero(t, b.Control().Load.Service("new").Serving)
	good := dpr.Service{Name: "new", Proto: dpr.TCP, Port: 8080, Addrs: []netip.Addr{vip.Addr()}}
	require.NoError(t, b.SetServices([]dpr.Service{good}))
	require.NotZero(t, b.Control().Load.Service("new").Serving)
}

// A batch began before its peer went and came back. It must not change the counts of the
// peer that came back.
func TestLateBatchesAndPeersThatComeBack(t *testing.T) {
	for name, tt := range map[string]struct{ before, late []byte }{
		"a flow begins": {nil, tcp(syn, 1, 0)},
		"a flow ends":   {tcp(syn, 1, 0), tcp(rst, 2, 0)},
	} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, dpr.Config{})
			if tt.before != nil {
				b.requireForward(b.fromNetwork(tt.before), "h2")
			}
			late := b.BeginProcess(b.now)
			require.NoError(t, b.Control().SetPeers(nil))
			require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}}))
			late([]dpr.Packet{packet(tt.late)})
			require.Zero(t, b.openFlows("h2", "web"))
			require.Zero(t, b.Control().Load.Open("h2", "web"))
			b.advance(3 * time.Hour)
			require.Zero(t, b.countFlows())
			require.Zero(t, b.openFlows("h2", "web"))
		})
	}
}

// Peers may keep coming with new addresses. Old addresses are forgotten, unless flows use
// them.
func TestAddressesThatChangeForEver(t *testing.T) {
	skip.Long(t, "it uses up a whole range of numbers")
	b := newFixture(t, dpr.Config{})
	b.choose("self")
	require.Equal(t, dpr.ToStack, b.fromNetwork(tcp(syn, 1, 0)).Verdict)
	was := slices.Collect(b.Flows(b.now))
	web := dpr.Service{Name: "web", Proto: dpr.TCP, Port: 80}
	next := netip.MustParseAddr("10.0.0.0")
	for range 50 {
		web.Addrs = nil
		for range 4000 {
			next = next.Next()
			web.Addrs = append(web.Addrs, next)
		}
		require.NoError(t, b.SetServices([]dpr.Service{web}))
	}
	require.Equal(t, was, slices.Collect(b.Flows(b.now)))
	last := netip.AddrPortFrom(next, 80)
	require.Equal(t, dpr.ToStack, b.fromNetwork(dprtest.TCP(client, last, dprtest.Options{Flags: syn})).Verdict)
	var frontends []netip.AddrPort
	for f := range b.Flows(b.now) {
		frontends = append(frontends, f.Frontend)
	}
	require.ElementsMatch(t, []netip.AddrPort{vip, last}, frontends)
}

// Peers and services may keep coming with new names. Old ones are forgotten, unless flows or gauges use them.
func TestNamesThatChangeForEver(t *testing.T) {
	skip.Long(t, "it uses up a whole range of numbers")
	b := newFixture(t, small)
	b.requireForward(b.fromNetwork(tcp(syn, 1, 0)), "h2")
	early := b.Live("late", "web")
	for i := range 1000 {
		name := fmt.Sprint(i)
		require.NoError(t, b.SetServices([]dpr.Service{service(name, 80, vip.Addr())}))
		require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}, {Name: name}}))
		require.Zero(t, b.Control().Load.Open("h2", name), "it has inherited no flow")
	}
	runtime.GC()
	require.NoError(t, b.SetServices([]dpr.Service{service("web", 80, vip.Addr())}))
	services, pairs := b.Remembered()
	require.Less(t, services, 100)
	require.Less(t, pairs, 300)
	require.Equal(t, 1, b.Control().Load.Open("h2", "web"))
	b.requireForward(b.fromNetwork(tcp(ack, 2, 0)), "h2")
	require.True(t, early == b.Live("late", "web"))
}

// An Offload may give the counters of a service that is gone to another. So a service that comes back needs new ones.
func TestServiceComesBackToOtherCounters(t *testing.T) {
	c := newOffloadFixture(t)
	require.NoError(t, c.SetServices(nil))
	clear(c.kernel.counters)
	require.NoError(t, c.SetServices([]dpr.Service{service("web", 80, vip.Addr())}))
	c.kernel.Counters("h2", "web").Open.Store(3)
	c.kernel.Counters("", "web").RedirectedIn.Store(4)
	require.Equal(t, 3, c.Control().Load.Open("h2", "web"))
	require.EqualValues(t, 4, c.Stats().Services["web"].RedirectedIn)
}
