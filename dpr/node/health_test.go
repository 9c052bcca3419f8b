package node

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// runUntilEnd runs a part of a node until the test ends.
func runUntilEnd(t *testing.T, run func(context.Context) error) {
	ended := make(chan error)
	go func() { ended <- run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	synctest.Wait()
}

// A listener that opens is no evidence that its server passes its check.
func TestStrictServerIsCheckedAfterItsListenerOpens(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		for _, strict := range []bool{false, true} {
			n.current.Load().Services[0].RefuseIfNoneHealthy = strict
			n.setClosed("web", true)
			require.False(t, n.Status().Services["web"].Healthy)
			n.setClosed("web", false)
			require.Equal(t, !strict, n.Status().Services["web"].Healthy)
			require.Equal(t, !strict, n.table.Members(time.Now())[0].Services[0].Healthy)
			n.monitor.setOwnHealth("web", true, false)
			require.True(t, n.table.Members(time.Now())[0].Services[0].Healthy)
		}
	})
}

func TestOwnServerIsFoundOnAnyPort(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		n.publishState(func(v *view) { v.joining = false })
		services := []Service{{Name: "web", Port: 80, PortEnd: 82, Addrs: ips("192.0.2.1")}}
		target := n.monitor.ownTargets(services)[0]
		require.True(t, target.Fall == 1 && target.Rise == 1, "the kernel is trusted at once")
		check := target.Check
		for port, want := range map[uint16]bool{79: false, 80: true, 82: true, 83: false} {
			s.port = port
			require.Equal(t, want, check(t.Context()) == nil, port)
		}
		for err, warns := range map[error]bool{errors.ErrUnsupported: false, errors.New("no netlink"): true} {
			require.Empty(t, s.logged())
			s.err = err
			require.ErrorIs(t, check(t.Context()), err)
			n.monitor.setOwnHealth("web", false, false)
			require.NoError(t, n.publishSelf(n.current.Load()))
			require.False(t, n.table.Snapshot("web", time.Now()).Hosts[0].Flags&lb.Unhealthy == 0)
			require.Empty(t, n.monitor.ownTargets(services))
			require.True(t, n.table.Snapshot("web", time.Now()).Hosts[0].Flags&lb.Unhealthy == 0, "it cannot be checked")
			require.Equal(t, warns, s.logged() != "")
		}
	})
}

func TestCheckSchedule(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		var calls atomic.Int32
		cfg := n.current.Load()
		cfg.Services[0].CheckSchedule = health.Schedule{Interval: 10 * time.Second, Timeout: 20 * time.Second, Fall: 2}
		cfg.Services[0].Check = func(netip.AddrPort) health.Check {
			return func(ctx context.Context) error {
				if calls.Add(1) == 1 {
					return nil
				}
				<-ctx.Done()
				return errors.New("refused")
			}
		}
		runUntilEnd(t, n.monitor.run)
		time.Sleep(57 * time.Second)
		require.True(t, n.Status().Services["web"].Healthy, "one check has timed out")
		time.Sleep(6 * time.Second)
		require.False(t, n.Status().Services["web"].Healthy, "two have")
		require.EqualValues(t, 3, calls.Load())
	})
}

func TestMonitorEndsIfItCannotCheck(t *testing.T) {
	n := new(stub).node(t)
	n.current.Load().Services[0].Name = ""
	cadence.Signal(n.monitor.changed)
	require.ErrorContains(t, n.monitor.run(t.Context()), "without a Name")
}
