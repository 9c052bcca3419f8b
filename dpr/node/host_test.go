package node

import (
	"context"
	"io"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
)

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
