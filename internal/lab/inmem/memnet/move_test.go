package memnet

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// isProxied reports whether a standby forwards a machine's frontend.
func (m *machine) isProxied() bool {
	return slices.ContainsFunc(m.machines, func(standby *machine) bool {
		standby.mu.Lock()
		defer standby.mu.Unlock()
		return slices.Contains(standby.proxied, m.frontend)
	})
}

// The standby forwards for as long as the provider takes to move a booting host's address back.
func TestBootingHostMovesItsAddressBeforeItReports(t *testing.T) {
	const providerTime = 3 * time.Second
	for name, tt := range map[string]struct {
		move      func(released <-chan struct{}) error
		startTime time.Duration
	}{
		"the move is slow": {func(<-chan struct{}) error { time.Sleep(providerTime); return nil }, providerTime},
		"the move fails":   {func(<-chan struct{}) error { return errors.New("the provider is down") }, 0},
		"the move hangs":   {func(released <-chan struct{}) error { <-released; return nil }, 11 * time.Second},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			logtest.Expect(t, logtest.Outage, "cannot be moved", "cannot move")
			c := newTestbed(t, 3)
			owner := c.machines[2]
			released := make(chan struct{})
			var isBooting, wasForwarded atomic.Bool
			c.configure = func(m *machine, cfg *node.Config) {
				cfg.MoveAddr = func(context.Context, netip.Addr) error {
					if m != owner || !isBooting.Load() {
						return nil
					}
					err := tt.move(released)
					wasForwarded.CompareAndSwap(false, owner.isProxied())
					return err
				}
			}
			var startTime, restartTime time.Duration
			var isHandedBack bool
			c.run(func() {
				defer close(released)
				time.Sleep(10 * time.Second)
				owner.powerOff()
				time.Sleep(5 * time.Second)
				isBooting.Store(true)
				owner.boot()
				began := time.Now()
				owner.startRouter()
				startTime = time.Since(began)
				time.Sleep(2 * time.Second)
				isHandedBack = !owner.isProxied()

				time.Sleep(10 * time.Second)
				owner.stopRouter()
				began = time.Now()
				owner.startRouter()
				restartTime = time.Since(began)
			})
			require.InDelta(t, tt.startTime.Seconds(), startTime.Seconds(), 1)
			require.True(t, isHandedBack)
			require.Less(t, restartTime, time.Second, "a router that only restarts does not wait")
			if tt.startTime == providerTime {
				require.True(t, wasForwarded.Load())
			}
		})
	}
}

// A host is cut off until a peer has moved its address. The provider then takes its time to move the address back.
func TestStandbyForwardsUntilTheAddressHasMoved(t *testing.T) {
	for name, providerTime := range map[string]time.Duration{"at once": 0, "slowly": 20 * time.Second} {
		bubble.Run(t, name, func(t *testing.T) {
			logtest.Expect(t, logtest.Outage)
			c := newTestbed(t, 3)
			c.isRouted = true
			owner := c.machines[0]
			c.configure = func(m *machine, cfg *node.Config) {
				cfg.MoveAddr = func(ctx context.Context, a netip.Addr) error {
					if m == owner && !m.receives(a) && !cadence.Sleep(ctx, providerTime) {
						return ctx.Err()
					}
					c.routeTo(m, a, true)
					return nil
				}
			}
			var failures []string
			var wasTaken, isBack bool
			var redirected int
			var longestPause time.Duration
			c.run(func() {
				time.Sleep(5 * time.Second)
				for range 12 {
					c.open(owner, 'e')
				}
				time.Sleep(2 * time.Second)
				c.fault.Store(&event{Kind: linkLost, Host: owner.number})
				time.Sleep(6 * time.Second)
				wasTaken = !owner.receives(owner.frontend)
				c.fault.Store(nil)
				time.Sleep(providerTime / 2)
				c.open(owner, 'e') // it begins at the standby
				time.Sleep(providerTime/2 + 40*time.Second)
				isBack = owner.receives(owner.frontend)
				failures = c.listFailures()
				for _, s := range c.sessions {
					s.mu.Lock()
					if s.by != owner {
						redirected++
						longestPause = max(longestPause, s.gap)
					}
					s.mu.Unlock()
				}
			})
			require.True(t, wasTaken)
			require.True(t, isBack)
			require.Positive(t, redirected)
			require.Empty(t, failures, c.log.text.String())
			require.Less(t, longestPause, 10*time.Second, "redirected connections must not wait for the provider")
		})
	}
}
