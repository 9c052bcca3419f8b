package node

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFailedMovesAreSpaced(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		began, calls := time.Now(), 0
		n.cfg.MoveAddr = func(context.Context, netip.Addr) error {
			if calls++; calls == 2 {
				cancel()
			}
			return io.EOF
		}
		newAddrMover(&n.cfg).move(ctx, peerAddr)
		require.Equal(t, moveRetryInterval, time.Since(began))
		require.Regexp(t, `^.*err=EOF\n$`, s.logged(), "a move that was cancelled has not failed")
	})
}

// Config.MoveAddr is called until it succeeds, or until the address is no longer wanted.
func TestMoveAddrIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		calls, ended := 0, false
		m := newAddrMover(&Config{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		m.cfg.MoveAddr = func(ctx context.Context, a netip.Addr) error {
			require.Equal(t, peerAddr, a)
			if calls++; calls < 3 {
				return errors.New("the provider is busy")
			}
			<-ctx.Done()
			ended = true
			return ctx.Err()
		}
		m.setAddrs(t.Context(), []netip.Addr{peerAddr})
		<-time.After(2*moveRetryInterval + time.Second)
		synctest.Wait()
		require.Equal(t, 3, calls)
		require.Equal(t, 2, strings.Count(log.String(), "the provider is busy"))
		require.False(t, ended)
		m.setAddrs(t.Context(), []netip.Addr{peerAddr})
		require.False(t, ended, "it is still to be here")
		m.setAddrs(t.Context(), nil)
		m.running.Wait()
		require.True(t, ended)
		require.Equal(t, 3, calls)
	})
}
