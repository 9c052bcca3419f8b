package memnet

import (
	"context"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// MoveAddr ignores its context during a takeover. Package nodetest tests the program's other functions.
func TestCloseGivesUpAStuckMoveAddr(t *testing.T) {
	logtest.Expect(t, logtest.Outage)
	synctest.Test(t, func(t *testing.T) {
		c := newTestbed(t, 3)
		released := make(chan struct{})
		var standby atomic.Pointer[machine]
		c.configure = func(m *machine, cfg *node.Config) {
			cfg.MoveAddr = func(_ context.Context, a netip.Addr) error {
				if a != m.frontend {
					standby.Store(m)
					<-released
				}
				return nil
			}
		}
		var took time.Duration
		var err error
		c.run(func() {
			defer close(released)
			time.Sleep(10 * time.Second)
			c.machines[2].powerOff()
			time.Sleep(20 * time.Second)
			if m := standby.Load(); m != nil {
				began := time.Now()
				err = m.node.Close()
				took = time.Since(began)
			}
		})
		require.NotNil(t, standby.Load(), "a host has taken over")
		require.NoError(t, err)
		require.Less(t, took, 4*time.Second)
	})
}
