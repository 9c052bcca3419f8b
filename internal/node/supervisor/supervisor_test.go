package supervisor

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/input/setting"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/node/spec/spectest"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/platform/native"
)

var errBroken = errors.New("the machine is broken")

// A fakeMachine opens parts that carry no packets, or fails to.
type fakeMachine struct {
	native.Machine // for its namespace

	mu       sync.Mutex
	failures []error                  // the results of the next attempts; the attempts after them succeed
	attempts []time.Time              // when OpenParts was called
	device   *datapathtest.NullDevice // that of the latest router

	hasOtherRouter, isCommands atomic.Bool // another process has the router, and is known to be the command
	hadCommand                 bool        // the router before the node's start was the command's
}

func (*fakeMachine) IsSimulated() bool                  { return true }
func (m *fakeMachine) IsRouterRunning() bool            { return m.hasOtherRouter.Load() }
func (m *fakeMachine) IsCommandRunning() bool           { return m.IsRouterRunning() && m.isCommands.Load() }
func (m *fakeMachine) MayCommandReturn(*spec.Spec) bool { return m.hadCommand }

// fail sets the results of the next attempts.
func (m *fakeMachine) fail(failures ...error) *fakeMachine {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.failures = failures
	return m
}

// OpenParts treats the program's TUN as native.Machine does: the parts own it, and a closed one is a mistake.
func (m *fakeMachine) OpenParts(sp *spec.Spec, _ *resolve.Cache) (platform.Parts, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.attempts = append(m.attempts, time.Now())
	if m.IsRouterRunning() {
		return platform.Parts{}, platform.ErrRouterRunning
	}
	if len(m.failures) > 0 {
		err := m.failures[0]
		m.failures = m.failures[1:]
		return platform.Parts{}, err
	}
	if tun, isGiven := sp.TUN.(*fakeTUN); isGiven && tun.closes.Load() > 0 {
		return platform.Parts{}, setting.Within("TUN", os.ErrClosed)
	}
	m.device = datapathtest.NewNullDevice()
	return platform.Parts{
		Device: m.device, Replies: m.device, Tunnel: m.device, Reports: m.device,
		Listener: dprtest.Listen(netip.AddrPort{}), Dial: dialNothing, Lock: sp.TUN,
	}, nil
}

// breakRouter makes the running router fail.
func (m *fakeMachine) breakRouter() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.device.Close()
}

// pauses returns the times between the attempts.
func (m *fakeMachine) pauses() (list []time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := 1; i < len(m.attempts); i++ {
		list = append(list, m.attempts[i].Sub(m.attempts[i-1]))
	}
	return list
}

func dialNothing(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed }

// A fakeTUN counts how often it is closed.
type fakeTUN struct {
	io.ReadWriter
	closes atomic.Int32
}

func (*fakeTUN) Name() string { return "tun0" }

func (t *fakeTUN) Close() error {
	t.closes.Add(1)
	return nil
}

func newSpec() *spec.Spec {
	sp := spectest.Complete(spectest.Host())
	sp.MaxFlows = 1024
	sp.Logger = slog.New(slog.DiscardHandler)
	return sp
}

// unchanged is the source of a reload that changes nothing.
func unchanged(old *spec.Spec) (*spec.Spec, error) { return new(*old), nil }

// findingAddr returns a source that finds the address once the host has it.
func findingAddr(hasAddr *atomic.Bool) func(*spec.Spec) (*spec.Spec, error) {
	return func(old *spec.Spec) (*spec.Spec, error) {
		next := *old
		if hasAddr.Load() {
			next.AddrErr = nil
		}
		return &next, nil
	}
}

// withNode runs a test on a fake clock, with a node that has made its first attempt at a router.
func withNode(t *testing.T, m *fakeMachine, sp *spec.Spec, test func(*testing.T, *Supervisor)) {
	synctest.Test(t, func(t *testing.T) {
		s, err := Start(m, sp, unchanged, status.Drains{})
		require.NoError(t, err)
		defer s.Close()
		test(t, s)
	})
}

// whyAloneAfter lets time pass, and returns why the host then serves alone, or nil if it has a router.
func whyAloneAfter(s *Supervisor, d time.Duration) error {
	synctest.Sleep(d)
	_, alone := s.CurrentRun()
	return alone
}

func TestPausesGrowAfterARouterHasFailed(t *testing.T) {
	m := new(fakeMachine)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		m.fail(slices.Repeat([]error{errBroken}, 8)...).breakRouter()
		require.ErrorContains(t, whyAloneAfter(s, 0), "the router has failed")
		require.ErrorIs(t, whyAloneAfter(s, time.Minute), errBroken)
		require.NoError(t, whyAloneAfter(s, 2*time.Minute))
		want := []time.Duration{minPause, 2 * minPause, 4 * minPause, 8 * minPause, 16 * minPause, 32 * minPause, 64 * minPause, maxPause, maxPause}
		require.Equal(t, want, m.pauses())

		m.breakRouter()
		require.NoError(t, whyAloneAfter(s, minPause), "a router that has run for long is replaced soon")
	})
}

// A host that cannot run a router at all, such as a laptop, must not load a datapath twice a minute.
func TestAFirstFailureWaitsForAReload(t *testing.T) {
	m := new(fakeMachine).fail(errBroken)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		require.ErrorIs(t, s.WaitReady(t.Context()), errBroken)
		require.ErrorIs(t, whyAloneAfter(s, time.Hour), errBroken)
		require.NoError(t, s.Reconfigure(unchanged))
		require.NoError(t, whyAloneAfter(s, 0))
	})
}

func TestAMissingAddressIsLookedForAgain(t *testing.T) {
	errNoRoute := errors.New("there is no default route")
	var hasAddr atomic.Bool
	sp := newSpec()
	sp.AddrErr = errNoRoute
	synctest.Test(t, func(t *testing.T) {
		s, err := Start(new(fakeMachine), sp, findingAddr(&hasAddr), status.Drains{})
		require.NoError(t, err)
		defer s.Close()
		require.ErrorIs(t, whyAloneAfter(s, time.Minute), errNoRoute)
		hasAddr.Store(true)
		require.NoError(t, whyAloneAfter(s, addrInterval))
	})
}

// The reload gives the address that the first configuration lacks, but only at the next look.
func TestAMissingAddressIsLookedForInTheLatestConfiguration(t *testing.T) {
	sp := newSpec()
	sp.AddrErr = errors.New("there is no default route")
	withNode(t, new(fakeMachine), sp, func(t *testing.T, s *Supervisor) {
		var hasAddr atomic.Bool
		require.NoError(t, s.Reconfigure(findingAddr(&hasAddr)))
		require.Error(t, whyAloneAfter(s, time.Minute))
		hasAddr.Store(true)
		require.NoError(t, whyAloneAfter(s, addrInterval))
	})
}

func TestPeersKeepTheirAddressesWithoutANameServer(t *testing.T) {
	m := new(fakeMachine).fail(errBroken)
	sp := newSpec()
	sp.Peers = []string{"www.example.org"}
	peer := []netip.Addr{netip.MustParseAddr("192.0.2.2")}
	withNode(t, m, sp, func(t *testing.T, s *Supervisor) {
		var isDown atomic.Bool
		s.peerNames.Lookup = func(context.Context, string, string) ([]netip.Addr, error) {
			if isDown.Load() {
				return nil, errBroken
			}
			return peer, nil
		}
		targets := func() []netip.Addr {
			require.NoError(t, whyAloneAfter(s, time.Second))
			r, _ := s.CurrentRun()
			return r.Status().Targets
		}
		require.NoError(t, s.Reconfigure(unchanged))
		require.Equal(t, peer, targets())
		isDown.Store(true)
		require.NoError(t, s.Reconfigure(unchanged))
		require.Equal(t, peer, targets(), "after a reload")
		m.breakRouter()
		require.Equal(t, peer, targets(), "after a restart")
	})
}

func TestWhenAStartFails(t *testing.T) {
	for name, tt := range map[string]struct {
		failure    error
		isRequired bool
	}{
		"the machine blames a setting": {failure: setting.Errorf("Interface", "does not exist")},
		"a required router":            {failure: errBroken, isRequired: true},
	} {
		tun := new(fakeTUN)
		sp := newSpec()
		sp.TUN = tun
		sp.RequireRouter = tt.isRequired
		_, err := Start(new(fakeMachine).fail(tt.failure), sp, unchanged, status.Drains{})
		require.ErrorIs(t, err, tt.failure, name)
		require.EqualValues(t, 1, tun.closes.Load(), name)
	}
}

func TestARequiredRouterIsNotReplaced(t *testing.T) {
	m := new(fakeMachine)
	sp := newSpec()
	sp.RequireRouter = true
	withNode(t, m, sp, func(t *testing.T, s *Supervisor) {
		m.breakRouter()
		unready := s.WaitReady(t.Context())
		failure := s.Wait(t.Context())
		require.Error(t, failure)
		require.ErrorIs(t, unready, failure)
		require.ErrorIs(t, whyAloneAfter(s, time.Hour), errLeft)
		require.Empty(t, m.pauses())
	})
}

func TestCloseEndsTheRetries(t *testing.T) {
	m := new(fakeMachine)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		m.breakRouter()
		require.Error(t, whyAloneAfter(s, 0))
		require.NoError(t, s.Close())
		require.ErrorIs(t, whyAloneAfter(s, time.Hour), net.ErrClosed)
		require.ErrorIs(t, s.WaitReady(t.Context()), net.ErrClosed)
		require.Empty(t, m.pauses())
	})
}

// In an upgrade, the new program waits for the old router to end. Nobody would reload it after a failure that passes.
func TestRetriesGoOnAfterAnotherRouterHasEnded(t *testing.T) {
	m := new(fakeMachine).fail(platform.ErrRouterRunning, errBroken)
	withNode(t, m, newSpec(), func(t *testing.T, s *Supervisor) {
		require.ErrorIs(t, whyAloneAfter(s, pollInterval), errBroken)
		require.NoError(t, whyAloneAfter(s, maxPause))
	})
}

// A slowTUN takes a minute to close.
type slowTUN struct{ fakeTUN }

func (*slowTUN) Close() error {
	time.Sleep(time.Minute)
	return nil
}

func TestWaitKeepsItsDeadlineDuringAClose(t *testing.T) {
	sp := newSpec()
	sp.TUN = new(slowTUN)
	withNode(t, new(fakeMachine), sp, func(t *testing.T, s *Supervisor) {
		go s.Close()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		require.NoError(t, s.Wait(ctx))
		require.Equal(t, time.Second, time.Since(began))
	})
}
