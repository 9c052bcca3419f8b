package controlplane

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/spec/spectest"
)

// A command must not wait for the pause between two rounds, and an event must not end it.
func TestPauseTakesCommandsAndNothingElse(t *testing.T) {
	withPeer(t, func(t *testing.T, n *ManualRun, _ *stub) {
		began := time.Now()
		n.loop.mayRoundAt = began.Add(time.Second)
		lastRound := func() time.Time { return n.state.Load().cluster.Now }
		before := n.state.Load().cluster
		runUntilEnd(t, n.loop.run)

		time.Sleep(time.Millisecond)
		require.NoError(t, n.inbox.post(t.Context(), cluster.Event{Request: cluster.Request{Kind: cluster.PeerRecords}}))
		n.tell(func(*loop) {})
		require.Equal(t, time.Millisecond, time.Since(began))
		synctest.Wait()
		require.Same(t, before, n.state.Load().cluster, "no round has run")

		synctest.Sleep(time.Until(began.Add(time.Second)))
		require.Equal(t, time.Now(), lastRound())
	})
}

// Commands build pickers, too. But only rounds learn of failed peers, so commands must not hide that these have stopped.
func TestCommandsDoNotHideThatTheRoundsHaveStopped(t *testing.T) {
	withPeer(t, func(t *testing.T, n *ManualRun, _ *stub) {
		sp := *n.firstSpec
		sp.Services = []spec.Service{{Name: "web", Ports: spectest.Ports(80, 80), Policy: alwaysThePeer}}
		require.NoError(t, n.Reload(sp))
		awaitPeer(t, n, "web")
		isRedirected := func(client string) bool {
			n.sendHeartbeat(time.Now())
			syn := dprtest.TCP(spectest.AddrPorts(client)[0], netip.AddrPortFrom(sp.Addr, 80), dprtest.Options{Flags: dprtest.SYN})
			return n.process(syn) == dpr.ToPeer
		}
		n.loop.rebuildPickers()
		require.True(t, isRedirected("203.0.113.1:1"), "the control")

		awaitPeer(t, n, "web") // Seconds pass without a round.
		require.NoError(t, n.Reload(sp))
		require.False(t, isRedirected("203.0.113.1:2"), "after a reload")
		n.drain(status.Drains{Drain: status.Drain{NoNewFlows: true}})
		require.False(t, isRedirected("203.0.113.1:3"), "after a drain")
	})
}
