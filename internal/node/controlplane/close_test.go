package controlplane_test

import (
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/platformtest"
	"github.com/carom-dpr/carom/lb"
)

// startNode starts a node whose router gets the parts.
func startNode(t *testing.T, cfg node.Config, parts platform.Parts) *node.Node {
	n, err := access.Start(platformtest.Prepared{Parts: parts}, cfg)
	require.NoError(t, err)
	return n
}

// A slowDatapath takes some time to reset its connections, and to close.
type slowDatapath struct {
	datapathtest.Idle
	abortTime, closeTime time.Duration
	hasReset, isClosed   atomic.Bool
}

func (d *slowDatapath) Abort([]netip.Addr) (int, error) {
	time.Sleep(d.abortTime)
	d.hasReset.Store(true)
	return 0, nil
}

func (d *slowDatapath) Close() error {
	time.Sleep(d.closeTime)
	d.isClosed.Store(true)
	return nil
}

// startOn starts a node on a datapath, and lets its router run for a moment.
func (d *slowDatapath) startOn(t *testing.T, cfg node.Config, parts platform.Parts) *node.Node {
	cfg.Logger = logtest.New(t, "the host").Logger()
	parts.Datapath = d
	parts.Network = d
	n := startNode(t, cfg, parts)
	t.Cleanup(func() { n.Close() })
	time.Sleep(time.Second)
	require.NoError(t, n.Status().Alone)
	return n
}

// carom's own work grows with the flows, so Close has no time limit for it.
func TestCloseAwaitsItsOwnWork(t *testing.T) {
	const long = 20 * time.Second
	for name, d := range map[string]*slowDatapath{
		"the control":  {},
		"slow resets":  {abortTime: long},
		"a slow close": {closeTime: long},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			cfg, parts := singleNodeParts()
			n := d.startOn(t, cfg, parts)
			began := time.Now()
			require.NoError(t, n.Close())
			require.True(t, d.hasReset.Load())
			require.True(t, d.isClosed.Load())
			require.InDelta(t, (d.abortTime + d.closeTime).Seconds(), time.Since(began).Seconds(), 1)
		})
	}
}

// Drains and reloads are commands to the loop. None may hang, whether it comes before the loop runs, or while it ends.
func TestCommandsOverlapStartAndClose(t *testing.T) {
	for i := range 20 {
		synctest.Test(t, func(t *testing.T) {
			cfg, parts := singleNodeParts()
			n := startNode(t, cfg, parts)
			var callers sync.WaitGroup
			for _, call := range []func(){func() { n.Drain(node.StopServing) }, func() { _ = n.Reconfigure(cfg) }, func() { n.Close() }} {
				callers.Go(func() {
					time.Sleep(time.Duration(i%2) * time.Second)
					call()
					call()
				})
			}
			callers.Wait()
			require.NoError(t, n.Close())
		})
	}
}

// The loop takes a second to give up each stuck function. Close must not wait for those of all services in turn.
func TestCloseInterruptsARebuildWithStuckPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const services = 10
		stuck, released := make(chan struct{}, services), make(chan struct{})
		defer close(released)
		policy := lb.PolicyFunc(func(*lb.Snapshot) lb.Picker {
			stuck <- struct{}{}
			<-released
			return nil
		})
		cfg, parts := singleNodeParts()
		cfg.Logger, cfg.Services = slog.New(slog.DiscardHandler), nil
		for i := range uint16(services) {
			cfg.Services = append(cfg.Services, node.Service{Name: fmt.Sprint("web", i), Port: 80 + i, Policy: policy})
		}
		n := startNode(t, cfg, parts)
		<-stuck
		began := time.Now()
		require.NoError(t, n.Close())
		require.Less(t, time.Since(began), 4*time.Second)
	})
}

// Close resets only if no state can stay. A deploy does not close the command, so that has no ResetsAtStop.
func TestWhenCloseResets(t *testing.T) {
	for name, tt := range map[string]struct {
		isPinned, isUserspace, noPin bool
		resets                       bool
	}{
		"pinned BPF":            {isPinned: true},
		"BPF without pins":      {resets: true},
		"user space":            {isUserspace: true},
		"user space with NoPin": {isUserspace: true, noPin: true, resets: true},
	} {
		for program, isCommand := range map[string]bool{"an embedder": false, "the command": true} {
			bubble.Run(t, name+", "+program, func(t *testing.T) {
				cfg, parts := singleNodeParts()
				cfg.NoPin = tt.noPin
				parts.Pinned = tt.isPinned
				if tt.isUserspace {
					parts.DatapathKind = spec.Userspace
				}
				d := new(slowDatapath)
				n := d.startOn(t, cfg, parts)
				if isCommand {
					require.NoError(t, access.Supervisor(n).Reconfigure(access.Command{Config: cfg}.Source()))
				}
				require.Equal(t, tt.resets && !isCommand, access.Inspector(n).Status().ResetsAtStop)
				require.Equal(t, !tt.resets, access.Inspector(n).Status().Restartable)
				require.NoError(t, n.Close())
				require.Equal(t, tt.resets, d.hasReset.Load())
			})
		}
	}
}

// A countingDatapath counts sockets as a kernel does. Only then does the engine ask for a quota.
type countingDatapath struct{ datapathtest.Idle }

func (countingDatapath) Sockets(string) control.Sockets {
	return control.Sockets{Live: new(atomic.Int32)}
}

// A dialledDevice delivers the SYNs of new clients, until it is closed.
type dialledDevice struct {
	*datapathtest.NullDevice
	to   netip.AddrPort
	port uint16
}

func (d *dialledDevice) Read(pkts []dpr.Packet) (int, error) {
	select {
	case <-d.Closed:
		return 0, os.ErrClosed
	case <-time.After(10 * time.Millisecond):
	}
	d.port++
	syn := dprtest.TCP(netip.AddrPortFrom(netip.MustParseAddr("203.0.113.1"), d.port), d.to, dprtest.Options{Flags: dprtest.SYN})
	pkts[0].Off = dpr.Headroom
	pkts[0].Len = copy(pkts[0].Buf[dpr.Headroom:], syn)
	return 1, nil
}

// A quotaPicker serves all clients on this host, and calls a function for its quota.
type quotaPicker func() int

func (quotaPicker) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice{} }
func (p quotaPicker) LocalQuota() int                     { return p() }

// Package nodetest tests the program's other functions.
func TestCloseGivesUpAStuckLocalQuota(t *testing.T) {
	skip.RealClock(t) // Goroutines wait for the stuck one at a mutex, which stops a simulated clock.
	var isStuck atomic.Bool
	released := make(chan struct{})
	defer close(released)
	picker := quotaPicker(func() int {
		isStuck.Store(true)
		<-released
		return 0
	})
	cfg, parts := singleNodeParts()
	cfg.Logger = logtest.New(t, "the host").Logger()
	cfg.Services[0].Policy = lb.PolicyFunc(func(*lb.Snapshot) lb.Picker { return picker })
	parts.Datapath = countingDatapath{}
	parts.Network = countingDatapath{}
	parts.Device = &dialledDevice{NullDevice: parts.Device.(*datapathtest.NullDevice), to: netip.AddrPortFrom(cfg.Addr, 80)}
	n := startNode(t, cfg, parts)
	require.Eventually(t, isStuck.Load, 20*time.Second, 10*time.Millisecond)

	closed := make(chan error, 1)
	go func() { closed <- n.Close() }()
	select {
	case err := <-closed:
		require.ErrorContains(t, err, "the router is abandoned")
	case <-time.After(time.Minute): // The picker stays stuck, so any return shows that Close gave up.
		require.Fail(t, "Close does not return")
	}
}

// A stubbornNetwork goes on answering for the addresses that it has taken over.
type stubbornNetwork struct{ network.NopStack }

func (stubbornNetwork) SetProxied([]netip.Addr) error { return os.ErrPermission }

func TestCloseReportsAddressesThatItCannotGiveUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, parts := singleNodeParts()
		cfg.Logger = slog.New(slog.DiscardHandler)
		parts.Datapath = datapathtest.Idle{}
		parts.Network = stubbornNetwork{}
		n := startNode(t, cfg, parts)
		time.Sleep(time.Second)
		require.ErrorIs(t, n.Close(), os.ErrPermission)
	})
}
