package node

import (
	"context"
	"errors"
	"io"
	"net/netip"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/takeover"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// A failingSystem fails in one operation, once.
type failingSystem struct {
	datapathtest.Idle
	failing string
	calls   []string
}

func (f *failingSystem) call(name string) error {
	if f.calls = append(f.calls, name); f.failing != name {
		return nil
	}
	f.failing = ""
	return errors.New(name + " failed")
}

func (f *failingSystem) CheckServices([]dpr.Service) error { return f.call("check") }
func (f *failingSystem) SetProxied([]netip.Addr) error     { return f.call("proxy") }
func (f *failingSystem) FilterPeerAddrs(a, _ []netip.Addr) ([]netip.Addr, error) {
	return a, f.call("foreign")
}
func (f *failingSystem) Stats() (datapath.Stats, error) { return datapath.Stats{Held: 7}, nil }

func (f *failingSystem) Apply(datapath.State) error { return f.call("apply") }

func TestKernelErrorsAreReported(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		k, cfg, old := new(failingSystem), n.cfg, n.current.Load()
		n.host.system, cfg.Services = systemOf(k), []Service{{Name: "mail", Port: 25}}
		for _, step := range []string{"check", "foreign", "apply"} {
			*k = failingSystem{failing: step}
			require.ErrorContains(t, n.Reconfigure(cfg), step+" failed")
			require.Same(t, old, n.current.Load())
			require.False(t, n.wiring.failed, "all is set back")
			require.Equal(t, "web", n.wiring.applied.Services[0].Name)
		}
		k.failing = "check"
		require.NoError(t, n.Reconfigure(n.cfg), "services that stay are not checked again")
		k.failing, n.standby = "foreign", takeover.New(k, nil, n.cfg.Logger)
		free, _ := n.standby.ProbeAddrs(t.Context(), n.view.Load().own, n.wiring.peers["b"])
		require.Empty(t, free)
		require.Contains(t, s.logged(), "foreign failed")
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		k.failing = "proxy"
		require.ErrorContains(t, n.runLoop(ended), "proxy failed")
		status := n.Status()
		require.Equal(t, []uint64{7, 1}, []uint64{status.DatapathStats.Held, status.Tunnel.Sent})
		require.Equal(t, map[string]uint64{"short": 2}, status.Tunnel.Dropped)
	})
}

func TestDefaultsOfAHost(t *testing.T) {
	cfg := smallConfig()
	cfg.ID, cfg.Interface, cfg.Interfaces = "", "eth0", []string{"eth1"}
	cfg, err := cfg.withDefaults()
	require.NoError(t, err)
	name, _ := os.Hostname()
	require.Equal(t, []string{name, "eth1"}, append([]string{cfg.ID}, cfg.Interfaces...))
	cfg.Transport = reports.Opener(func(reports.TransportConfig) (reports.Transport, error) {
		return new(reports.Broadcaster), nil
	})
	cfg.Peers = []string{"255.255.255.255"}
	require.ErrorContains(t, cfg.Validate(), "is not a host's address")
	cfg.Peers = nil
	require.NoError(t, cfg.Validate())
	n := new(stub).nodeWith(t, cfg)
	n.host.Reports = nil
	require.Equal(t, 10*time.Second, cfg.gracePeriod())
	require.NoError(t, n.host.validate(&cfg), "a transport has its own sockets")
	cfg = n.cfg
	require.NoError(t, n.Reconfigure(cfg), "and its own targets")
	cfg.Transport, cfg.Peers = nil, smallConfig().Peers
	require.ErrorContains(t, n.Reconfigure(cfg), "from custom to broadcast")
	n.cfg.Transport = reports.Opener(func(reports.TransportConfig) (reports.Transport, error) { return nil, io.EOF })
	require.ErrorIs(t, n.initParts(n.current.Load()), io.EOF)
}

func TestOwnCheckFollowsTheConfiguration(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		healthy := func() bool { synctest.Wait(); return n.Status().Services["web"].Healthy }
		require.True(t, healthy(), "until it is checked")
		runUntilEnd(t, n.monitor.Run)
		require.False(t, healthy())
		cfg := n.cfg
		var checked netip.AddrPort
		passes := func(at netip.AddrPort) health.Check {
			checked = at
			return func(context.Context) error { return nil }
		}
		cfg.Services = []Service{{Name: "web", Port: 80, Check: passes}}
		require.NoError(t, n.Reconfigure(cfg))
		require.True(t, healthy())
		require.Equal(t, netip.AddrPortFrom(cfg.Addr, 80), checked)
	})
}

func TestWhatMayReplaceABusyService(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		old, own := n.current.Load(), ips("192.0.2.1")
		renamed := Service{Name: "www", Proto: dpr.TCP, Port: 80, Addrs: own}
		require.NoError(t, n.usage.validateReplacement(&old.Services[0], &renamed))
		addRedirectedFlow(n, "203.0.113.1:1")
		<-time.After(time.Second)
		_, err := n.usage.nextSetup(old, Config{Services: []Service{renamed}})
		require.ErrorContains(t, err, "still has 1 connections")
		require.ErrorIs(t, err, ErrPortBusy)
		for i, s := range []Service{
			old.Services[0], {Proto: dpr.UDP, Port: 80, Addrs: own}, {Proto: dpr.TCP, Port: 81, Addrs: own}, {Proto: dpr.TCP, Port: 80, Addrs: ips("192.0.2.7")},
		} {
			next, err := n.usage.nextSetup(old, Config{Services: []Service{s}})
			require.NoError(t, err)
			require.Len(t, next.formerServices, min(i, 1))
			require.Contains(t, next.frontendAddrs(), own[0])
		}
		next, _ := n.usage.nextSetup(old, Config{})
		n.current.Store(next)
		n.dropUnused()
		kept := n.current.Load()
		require.Equal(t, old.Services, kept.formerServices)
		n.dropUnused()
		require.Same(t, kept, n.current.Load())
	})
}
