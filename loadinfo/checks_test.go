package loadinfo_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// eager believes each result. No check of a slow machine times out under it.
var eager = health.Schedule{Interval: 10 * time.Millisecond, Timeout: time.Hour, Fall: 1, Rise: 1}

// A server has a check whose result a test sets.
type server struct{ result atomic.Pointer[error] }

func (s *server) set(result error) { s.result.Store(&result) }

func (s *server) check(context.Context) error {
	if result := s.result.Load(); result != nil {
		return *result
	}
	return nil
}

func joinChecked(t *testing.T, addr string, cfg loadinfo.Config, check health.Check, schedule health.Schedule) *host {
	t.Helper()
	logtest.Expect(t, "the server does not respond")
	cfg.Services = []loadinfo.Service{{Name: "web", Check: check, CheckSchedule: schedule}}
	return join(t, addr, cfg)
}

// joinAlone returns a host without peers.
func joinAlone(t *testing.T, check health.Check, schedule health.Schedule) *host {
	t.Helper()
	addrs := beginCluster(t, 1)
	return joinChecked(t, addrs[0], loadinfo.Config{Peers: addrs}, check, schedule)
}

// awaitFlags waits until the hosts have these flags, apart from lb.Local.
func (h *host) awaitFlags(t *testing.T, want ...lb.Flags) {
	t.Helper()
	require.Eventually(t, func() bool {
		return slices.EqualFunc(h.latest.Load().Hosts, want, func(h lb.Host, f lb.Flags) bool { return h.Flags&^lb.Local == f })
	}, 20*time.Second, 5*time.Millisecond, "%v should see the flags %v", h.cfg.Addr, want)
}

// ownFlags returns the present flags of a host without peers, apart from lb.Local.
func (h *host) ownFlags() lb.Flags { return h.Table().Snapshot("web").Hosts[0].Flags &^ lb.Local }

func TestPeersFollowACheck(t *testing.T) {
	eachTransport(t, func(t *testing.T, addrs []string, cfg loadinfo.Config) {
		listener, err := net.Listen("tcp", addrs[1]+":0")
		require.NoError(t, err)
		at := listener.Addr().String()
		a := join(t, addrs[0], cfg)
		joinChecked(t, addrs[1], cfg, health.TCP(at), eager)
		a.awaitFlags(t, 0, 0)

		require.NoError(t, listener.Close())
		a.awaitFlags(t, 0, lb.Unhealthy)
		listener, err = net.Listen("tcp", at)
		require.NoError(t, err)
		defer listener.Close()
		a.awaitFlags(t, 0, 0)
	})
}

// With the flag lb.Unhealthy, a host that joins again would lose its UDP flows.
func TestUncheckedHostGetsNoClientsAndKeepsItsFlows(t *testing.T) {
	addrs := beginCluster(t, 3)
	cfg := loadinfo.Config{Peers: addrs}
	decided := make(chan struct{})
	hosts := []*host{join(t, addrs[0], cfg)}
	for i, result := range []error{nil, errors.New("refused")} {
		check := func(context.Context) error { <-decided; return result }
		h := joinChecked(t, addrs[1+i], cfg, check, health.Schedule{Interval: time.Hour})
		require.NoError(t, h.SetHealthy("web", true))
		hosts = append(hosts, h)
	}
	for _, h := range hosts {
		h.awaitFlags(t, 0, lb.Draining, lb.Draining)
	}
	close(decided)
	for _, h := range hosts {
		h.awaitFlags(t, 0, 0, lb.Unhealthy) // The first result is enough, since the next comes in an hour.
	}
}

func TestCheckAndSetHealthyMustAgree(t *testing.T) {
	var s server
	h := joinAlone(t, s.check, eager)
	h.awaitFlags(t, 0)
	require.NoError(t, h.SetHealthy("web", false))
	s.set(errors.New("refused"))
	require.Eventually(t, func() bool { return h.hasLogged("does not respond") }, 20*time.Second, 5*time.Millisecond)
	require.NoError(t, h.SetHealthy("web", true))
	require.Equal(t, lb.Unhealthy, h.ownFlags(), "the check fails")

	require.NoError(t, h.SetHealthy("web", false))
	s.set(nil)
	require.Eventually(t, func() bool { return h.hasLogged(`(?s)not respond.*server responds`) }, 20*time.Second, 5*time.Millisecond)
	require.Equal(t, lb.Unhealthy, h.ownFlags(), "the program objects")
	require.NoError(t, h.SetHealthy("web", true))
	require.Zero(t, h.ownFlags())
}

func TestVerdictEndsNoDrain(t *testing.T) {
	decided := make(chan struct{})
	h := joinAlone(t, func(context.Context) error { <-decided; return nil }, eager)
	h.Drain()
	close(decided)
	require.Eventually(t, func() bool { return h.hasLogged("server responds") }, 20*time.Second, 5*time.Millisecond)
	require.Equal(t, lb.Draining, h.ownFlags())
}

func TestServersThatHangAreExcludedEvenIfMostDo(t *testing.T) {
	addrs := beginCluster(t, 3)
	var servers [3]server
	var hosts []*host
	for i, addr := range addrs {
		hosts = append(hosts, joinChecked(t, addr, loadinfo.Config{Peers: addrs}, servers[i].check, eager))
	}
	servers[0].set(context.DeadlineExceeded)
	servers[1].set(context.DeadlineExceeded)
	for _, h := range hosts {
		h.awaitFlags(t, lb.Unhealthy, lb.Unhealthy, 0)
	}
}

func TestCheckThatPanicsHasFailed(t *testing.T) {
	var isFixed atomic.Bool
	h := joinAlone(t, func(context.Context) error {
		if !isFixed.Load() {
			panic("a bug")
		}
		return nil
	}, eager)
	h.awaitFlags(t, lb.Unhealthy)
	isFixed.Store(true)
	require.Eventually(t, func() bool { return h.hasLogged(`(?s)a bug.*checks_test.go.*server responds`) }, 20*time.Second, 5*time.Millisecond)
	h.awaitFlags(t, 0)
}

func TestCheckThatHangsIsGivenUp(t *testing.T) {
	var calls atomic.Int32
	hang := func(context.Context) error { calls.Add(1); <-t.Context().Done(); return nil }
	h := joinAlone(t, hang, health.Schedule{Interval: 10 * time.Millisecond})
	require.Eventually(t, func() bool { return h.hasLogged("has not returned") && calls.Load() > 0 }, 20*time.Second, 5*time.Millisecond)
	require.Equal(t, lb.Unhealthy, h.ownFlags())
	require.NoError(t, h.Close())
	require.EqualValues(t, 1, calls.Load())
}

func TestCloseEndsTheChecks(t *testing.T) {
	begun := make(chan context.Context)
	h := joinAlone(t, func(ctx context.Context) error { begun <- ctx; <-ctx.Done(); return ctx.Err() }, eager)
	checking := <-begun
	require.NoError(t, h.Close())
	require.Error(t, checking.Err())
	require.False(t, h.hasLogged("respond"), "an interrupted check is no verdict")
}
