package controlplane_test

import (
	"context"
	"math"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/internal/node/controlplane"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
)

func dialNothing(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed }

// shortPeriod is the report period of a node without peers.
const shortPeriod = 50 * time.Millisecond

// singleNodeParts returns the parts of a node without peers.
func singleNodeParts() (node.Config, platform.Parts) {
	n := datapathtest.NewNullDevice()
	return node.Config{
		ID:       "a",
		Addr:     netip.MustParseAddr("198.18.0.1"),
		Services: []node.Service{{Name: "web", Port: 80}},
		Peers:    []string{"198.18.0.2:6082"},
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Period:   shortPeriod,
	}, platform.Parts{
		Device: n, Replies: n, Tunnel: n, Reports: n, Listener: n, Dial: dialNothing,
	}
}

// newRouter returns a router for a node's configuration, which has yet to run.
func newRouter(cfg node.Config, parts platform.Parts) (*controlplane.ManualRun, error) {
	sp, err := access.Source(cfg)(nil)
	if err != nil {
		return nil, err
	}
	return controlplane.NewRun(*sp, parts)
}

// A host that is only devices and sockets has the engine's word on what it serves.
func TestEngineCountsWithoutAKernel(t *testing.T) {
	cfg, host := singleNodeParts()
	cfg.Services = append(cfg.Services, node.Service{Name: "dns", Proto: dpr.UDP, Port: 53})
	n, err := newRouter(cfg, host)
	require.NoError(t, err)
	t.Cleanup(func() { _ = n.Execute(t.Context()) }) // the context is done, so Execute only releases the router
	client, web := netip.MustParseAddrPort("203.0.113.1:9"), netip.AddrPortFrom(cfg.Addr, 80)
	serves := func(pkts ...[]byte) (services []string) {
		for _, b := range pkts {
			n.Engine().Process([]dpr.Packet{{Buf: append(make([]byte, dpr.Headroom), b...), Off: dpr.Headroom, Len: len(b)}}, time.Now())
		}
		n.Engine().Tick(time.Now())
		flows, err := n.Connections()
		require.NoError(t, err)
		for f := range flows {
			require.EqualValues(t, 1, n.Status().Services[f.Service].Conns)
			services = append(services, f.Service)
		}
		return services
	}
	require.ElementsMatch(t, []string{"web", "dns"}, serves(
		dprtest.TCP(client, web, dprtest.Options{Flags: dprtest.SYN}),
		dprtest.TCP(client, web, dprtest.Options{Flags: dprtest.ACK, Seq: 1}),
		dprtest.UDP(client, netip.AddrPortFrom(cfg.Addr, 53), dprtest.Options{})))
	require.NoError(t, n.Reload(*access.Draft(cfg)))
	require.Equal(t, []string{"dns"}, serves(dprtest.TCP(web, client, dprtest.Options{Flags: dprtest.RST})))
	require.Zero(t, n.Status().Services["web"].Conns)
}

// New rejects arguments that would make the running node panic.
func TestNewRefuses(t *testing.T) {
	tests := map[string]struct {
		spoil func(*node.Config, *platform.Parts)
		want  string
	}{
		"no transport": {func(c *node.Config, _ *platform.Parts) {
			c.Peers = nil
			c.Transport = loadinfo.Transport(func(reports.TransportConfig) (reports.Transport, error) { return nil, nil })
		}, "it returned nil"},
		"too many flows": {func(c *node.Config, _ *platform.Parts) { c.MaxFlows = math.MaxInt }, "MaxFlows is"},
		"policy":         {func(c *node.Config, _ *platform.Parts) { c.Services[0].Policy = &policies.SlowStart{} }, "Policy cannot be used: SlowStart.Policy"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			cfg, host := singleNodeParts()
			test.spoil(&cfg, &host)
			_, err := newRouter(cfg, host)
			require.ErrorContains(t, err, test.want)
		})
	}
}

func TestValidateRefusesPolicies(t *testing.T) {
	for want, policy := range map[string]lb.Policy{
		"nil *policies.RoundRobin": (*policies.RoundRobin)(nil),
		"SlowStart.Policy":         &policies.SlowStart{},
		"SlowStart.WarmPolicy":     &policies.SlowStart{Policy: policies.Stay{}, WarmPolicy: (*policies.Maglev)(nil)},
		"nil *policies.Maglev":     &policies.SlowStart{Policy: &policies.SlowStart{Policy: (*policies.Maglev)(nil)}},
	} {
		cfg, _ := singleNodeParts()
		cfg.Services[0].Policy = policy
		err := cfg.Validate()
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, `Services[0].Policy`)
	}
}

// callCounter counts the calls to a kernel.
type callCounter struct {
	datapathtest.Idle
	closed, changed int
}

func (u *callCounter) Close() error               { u.closed++; return nil }
func (u *callCounter) Apply(datapath.State) error { u.changed++; return nil }

func TestEndedRouterChangesNothing(t *testing.T) {
	cfg, host := singleNodeParts()
	kernel := new(callCounter)
	host.Datapath = kernel
	host.Network = kernel
	n, err := newRouter(cfg, host)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, n.Execute(ctx))
	require.Equal(t, 1, kernel.closed)
	kernel.changed, cfg.Services[0].Port = 0, 81
	require.ErrorContains(t, n.Reconfigure(*access.Draft(cfg)), "the router has ended")
	require.Zero(t, kernel.changed)
}

// A closeCounter is a transport that counts how often it is closed.
type closeCounter struct {
	reports.Transport
	closed int
}

func (c *closeCounter) Close() error { c.closed++; return nil }

// A fullDatapath refuses every state.
type fullDatapath struct{ datapathtest.Idle }

func (fullDatapath) Apply(datapath.State) error { return syscall.ENOSPC }

func TestRouterThatCannotStartClosesItsTransport(t *testing.T) {
	cfg, host := singleNodeParts()
	transport := new(closeCounter)
	cfg.Transport = func(reports.TransportConfig) (reports.Transport, error) { return transport, nil }
	host.Datapath = fullDatapath{}
	host.Network = fullDatapath{}
	_, err := newRouter(cfg, host)
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.Equal(t, 1, transport.closed)
}

// A panickingTransport is a program's transport with a bug.
type panickingTransport struct{ closeCounter }

func (*panickingTransport) SetKeys(*reports.Keyring) { panic("a bug of the program") }

// The next attempt needs the transport's port.
func TestRouterThatPanicsAtItsStartClosesItsTransport(t *testing.T) {
	cfg, host := singleNodeParts()
	transport := new(panickingTransport)
	cfg.Transport = func(reports.TransportConfig) (reports.Transport, error) { return transport, nil }
	require.PanicsWithValue(t, "a bug of the program", func() { _, _ = newRouter(cfg, host) })
	require.Equal(t, 1, transport.closed)
}

// A peer that is not running, or is blocked by a firewall, is logged soon after startup.
func TestPeersWithoutReportsAreLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := logtest.New(t, "the host")
		cfg, host := singleNodeParts()
		cfg.Logger = log.Logger()
		n, err := newRouter(cfg, host)
		require.NoError(t, err)
		done := make(chan error)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { done <- n.Execute(ctx) }()
		<-time.After(9 * time.Second)
		early := log.String()
		<-time.After(time.Minute)
		late := log.String()
		cancel()
		require.NoError(t, <-done)
		require.NotContains(t, early, "peers-unheard")
		require.Equal(t, 1, strings.Count(late, `event=peers-unheard peers=[198.18.0.2] open="UDP port 6082, and UDP and TCP port 6080"`), late)
	})
}
