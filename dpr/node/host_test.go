package node

import (
	"context"
	"io"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
)

func TestAliasFuncGetsTheAddressesOfAllPeers(t *testing.T) {
	all := ips("192.0.2.2", "192.0.2.3", "192.0.2.4")
	f := AliasFunc(func(got []netip.Addr) error { require.Equal(t, all, got); return io.EOF })
	require.Equal(t, io.EOF, f.SetPeers([]dpr.Peer{{Addrs: all[:2]}, {Addrs: all[2:]}}))
}

func TestServersNeedAHostThatCarriesFlows(t *testing.T) {
	cfg := Config{Servers: make([]Server, 1)}
	require.ErrorContains(t, cfg.canTranslate(new(Host)), "cannot do NAT")
	require.NoError(t, cfg.canTranslate(&Host{kind: BPF}))
}

func TestKernelGetsNoPeersThatTheEngineRefuses(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		require.Error(t, n.setPeers(&setup{gone: make([]Server, 2)}, nil, nil))
		require.Equal(t, "b", s.peers[0].Name)
	})
}

func TestIdleServerIsRemovedAtOnce(t *testing.T) {
	n, was := new(stub).node(t), &setup{Config: Config{Servers: []Server{{ID: "s"}}}}
	require.NoError(t, n.engine.SetPeers([]dpr.Peer{{Name: "s"}}))
	require.Empty(t, n.usage.goneServers(was, nil))
}

func TestListenerOfARemovedServiceIsNotWrapped(t *testing.T) {
	n := new(stub).node(t)
	n.sockets["removed"] = tracking.Sockets{Live: new(atomic.Int32)}
	require.Nil(t, n.Wrap("removed", nil))
}

func TestFailedMovesAreSpaced(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		began, calls := time.Now(), 0
		n.cfg.Move = func(context.Context, netip.Addr) error {
			if calls++; calls == 2 {
				cancel()
			}
			return io.EOF
		}
		newMover(&n.cfg).move(ctx, missing)
		require.Equal(t, moveAgain, time.Since(began))
		require.Regexp(t, `^.*err=EOF\n$`, s.logged(), "a move that was cancelled has not failed")
	})
}
