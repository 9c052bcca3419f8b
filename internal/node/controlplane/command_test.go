package controlplane_test

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A hookWriter calls a function for each line of a log.
type hookWriter func(line string)

func (hook hookWriter) Write(b []byte) (int, error) {
	hook(string(b))
	return len(b), nil
}

// The loop logs in the middle of a command, while a second one waits. A reader that waited for either would deadlock.
func TestLoggerMayReadTheNode(t *testing.T) {
	for name, command := range map[string]func(*node.Node, node.Config){
		"a drain":  func(n *node.Node, _ node.Config) { n.Drain(node.StopServing) },
		"a reload": func(n *node.Node, cfg node.Config) { _ = n.Reconfigure(cfg) },
	} {
		bubble.Run(t, name, func(t *testing.T) {
			var started atomic.Pointer[node.Node]
			var isBroken, hasRead atomic.Bool
			cfg, parts := singleNodeParts()
			cfg.Services[0].Policy = lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
				if isBroken.Load() {
					panic("broken") // The loop logs that.
				}
				return policies.Stay{}.Build(s)
			})
			cfg.Logger = slog.New(slog.NewTextHandler(hookWriter(func(line string) {
				if !strings.Contains(line, "cannot balance") {
					return
				}
				n := started.Load()
				go n.Drain(node.StopServing | node.MoveBoundClients)
				time.Sleep(time.Millisecond)
				done, cancel := context.WithCancel(context.Background())
				cancel()
				_ = n.WaitReady(done)
				_, _ = n.Flows()
				hasRead.Store(n.Status().Alone == nil)
			}), nil))
			n := startNode(t, cfg, parts)
			defer n.Close()
			started.Store(n)
			synctest.Sleep(time.Second)

			isBroken.Store(true)
			command(n, cfg)
			require.True(t, hasRead.Load())
		})
	}
}

// A lockedDatapath holds a lock while it works, as the real ones do. They also log meanwhile.
type lockedDatapath struct {
	datapathtest.Idle
	isLocked atomic.Bool
	log      func()
	t        *testing.T
}

func (d *lockedDatapath) Close() error {
	d.isLocked.Store(true)
	defer d.isLocked.Store(false)
	d.log()
	return nil
}

func (d *lockedDatapath) Stats() (datapath.Stats, error) {
	assert.False(d.t, d.isLocked.Load(), "a real datapath would deadlock")
	return datapath.Stats{}, nil
}

func TestStatusDoesNotWaitForTheDatapath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, parts := singleNodeParts()
		d := &lockedDatapath{t: t}
		parts.Datapath, parts.Network = d, d
		n := startNode(t, cfg, parts)
		d.log = func() { assert.Contains(t, n.Status().Services, "web") }
		require.NoError(t, n.Close())
	})
}

// The router holds the lock of its samples while it waits for a Service.Load, and while it logs that this is stuck.
func TestLoggerMayReadTheNodeWhileALoadIsStuck(t *testing.T) {
	skip.RealClock(t) // The loop waits for that lock, which stops a simulated clock.
	var started atomic.Pointer[node.Node]
	var hasRead atomic.Bool
	released := make(chan struct{})
	defer close(released)
	cfg, parts := singleNodeParts()
	cfg.Services[0].Load = func() int {
		if started.Load() != nil {
			<-released
		}
		return 0
	}
	cfg.Logger = slog.New(slog.NewTextHandler(hookWriter(func(line string) {
		if strings.Contains(line, "callback-stuck") {
			hasRead.Store(started.Load().Status().Alone == nil)
		}
	}), nil))
	n := startNode(t, cfg, parts)
	defer n.Close()
	started.Store(n)
	require.Eventually(t, hasRead.Load, 20*time.Second, 10*time.Millisecond)
}

// A recordedSocket keeps the reports that a router sends.
type recordedSocket struct {
	reports.PacketConn
	sent chan []byte
}

func (s recordedSocket) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) {
	s.sent <- slices.Clone(b)
	return len(b), nil
}

// The drain comes after the router was made, but before the node has it.
func TestDrainWhileARouterOpensIsInItsFirstReport(t *testing.T) {
	for drain, want := range map[status.Drain]reports.State{{}: reports.Joining, {NoNewFlows: true}: reports.Draining} {
		synctest.Test(t, func(t *testing.T) {
			cfg, parts := singleNodeParts()
			socket := recordedSocket{parts.Reports, make(chan []byte, 100)}
			parts.Reports = socket
			r, err := newRouter(cfg, parts)
			require.NoError(t, err)
			r.DrainUnnoticed(drain)
			r.DelayLoop(time.Second)

			ctx, cancel := context.WithTimeout(t.Context(), shortPeriod)
			defer cancel()
			require.NoError(t, r.Execute(ctx))
			keys, err := reports.NewKeyring(cfg.Keys...)
			require.NoError(t, err)
			first, err := reports.ParseReport(<-socket.sent, keys)
			require.NoError(t, err)
			require.Equal(t, want, first.State)
		})
	}
}
