package dpr_test

import (
	"context"
	"io"
	"iter"
	"log/slog"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/lb"
)

// A fakeCluster has this host and h2, for all services but "unknown".
type fakeCluster struct {
	peerFrontend netip.Addr
	isDrained    atomic.Bool
	closed       chan struct{}
}

func (c *fakeCluster) Drain() { c.isDrained.Store(true) }

func (c *fakeCluster) Watch(ctx context.Context, service string) iter.Seq[*lb.Snapshot] {
	hosts := []lb.Host{selfHost, {ID: "h2", Weight: 1, Addr: peerAddr, Frontends: []netip.Addr{c.peerFrontend}}}
	if service == "unknown" {
		hosts = nil
	}
	return func(yield func(*lb.Snapshot) bool) {
		for yield(&lb.Snapshot{Hosts: hosts}) {
			select {
			case <-time.After(500 * time.Millisecond):
			case <-ctx.Done():
				return
			case <-c.closed:
				return
			}
		}
	}
}

// A clusteredRouter runs with a fakeCluster, and with a policy that sends all flows to h2.
type clusteredRouter struct {
	*dpr.Router
	cluster                *fakeCluster
	stack, tunnel, network *pipe
	log                    logtest.Log
	cancel                 context.CancelFunc
	ended                  chan error
}

func serviceToH2(name string) dpr.Service {
	return dpr.Service{Name: name, Port: 80, Addrs: selfHost.Frontends, Policy: sendTo("h2")}
}

// runClustered starts a router. edit may change the engine's configuration and the cluster first.
func runClustered(t *testing.T, timeout time.Duration, edit func(*dpr.Config, *fakeCluster)) *clusteredRouter {
	r := &clusteredRouter{stack: newPipe(), tunnel: newPipe(), network: newPipe(), ended: make(chan error, 1)}
	r.cluster = &fakeCluster{peerFrontend: peerAddr, closed: make(chan struct{})}
	cfg := dpr.Config{Mode: dpr.Tunnel, MaxFlows: 1000, Services: []dpr.Service{serviceToH2("web")}, Logger: r.log.Logger()}
	if edit != nil {
		edit(&cfg, r.cluster)
	}
	r.Router = &dpr.Router{Engine: newEngine(t, cfg), Stack: r.stack, Tunnel: r.tunnel, Network: r.network, Cluster: r.cluster, DrainTimeout: timeout}
	var ctx context.Context
	ctx, r.cancel = context.WithCancel(t.Context())
	go func() { r.ended <- r.Run(ctx) }()
	time.Sleep(time.Second)
	return r
}

// send gives the router packets of clients, and requires that they leave by a device.
func (r *clusteredRouter) send(t *testing.T, to *pipe, packets ...[]byte) {
	t.Helper()
	for _, p := range packets {
		r.stack.in <- packet(p)
		receive(t, to)
	}
}

// stop returns how long the router goes on after its context has ended.
func (r *clusteredRouter) stop(t *testing.T) time.Duration {
	began := time.Now()
	r.cancel()
	require.NoError(t, <-r.ended)
	return time.Since(began)
}

func TestADrainKeepsNewClientsAndForwardsOldOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, time.Hour, nil)
		r.send(t, r.tunnel, tcp(syn, 1, 0), tcp(ack, 2, 0))
		r.cancel()
		time.Sleep(time.Minute)
		require.True(t, r.cluster.isDrained.Load())
		require.NoError(t, r.Engine.SetServices([]dpr.Service{serviceToH2("web")}), "a program's own change does not end the drain")
		r.send(t, r.stack, tcpFrom(clientPort(5), syn, 1, 0), tcpFrom(clientPort(5), ack, 2, 0))
		r.send(t, r.stack, tcpFrom(clientPort(7), syn, 1, 0))
		r.send(t, r.network, dprtest.TCP(vip, clientPort(7), dprtest.Options{Flags: rst | ack, Ack: 2})) // A refusal is final.
		r.send(t, r.tunnel, tcp(ack, 2, 10), tcp(rst, 12, 0))
		require.Less(t, r.stop(t), time.Second, "this host's own client needs no router")
		require.Empty(t, r.network.out, "nobody was reset")
		require.Equal(t, 1, strings.Count(r.log.String(), "the hosts are now [h1 h2]"))
		require.NotContains(t, r.log.String(), "WARN")

		next := processOne(r.Engine, tcpFrom(clientPort(6), syn, 1, 0), time.Now())
		require.Equal(t, dpr.ToPeer, next.Verdict, "the service has its policy back")
	})
}

func TestHowLongADrainTakes(t *testing.T) {
	open := [][]byte{tcp(syn, 1, 0), tcp(ack, 2, 0)}
	for name, tt := range map[string]struct {
		packets       [][]byte
		timeout, want time.Duration
		warns         bool
	}{
		"no flow":                         {want: time.Second},
		"an open connection":              {packets: open, want: 8 * time.Second, warns: true},
		"a longer timeout":                {packets: open, timeout: time.Minute, want: time.Minute, warns: true},
		"a negative timeout":              {packets: open, timeout: -1, warns: true},
		"a client that may still wait":    {packets: append(open, tcp(finAck, 2, 0)), timeout: time.Minute, want: time.Minute},
		"a SYN that may have been forged": {packets: open[:1], timeout: time.Hour, want: time.Minute},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			r := runClustered(t, tt.timeout, nil)
			r.send(t, r.tunnel, tt.packets...)
			took := r.stop(t)
			require.GreaterOrEqual(t, took, tt.want)
			require.Less(t, took, tt.want+time.Second)
			require.Equal(t, tt.warns, strings.Contains(r.log.String(), "the drain has timed out"))
		})
	}
}

func TestAtASharedAddressOnlyTheTunnelsConnectionsAreReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, 0, func(cfg *dpr.Config, c *fakeCluster) {
			c.peerFrontend = vip.Addr()
			cfg.Services[0].Policy = sendTo("h1")
		})
		byTunnel := func(data []byte) {
			p := packet(data)
			p.From = r.Engine.Peers()[0].ID
			r.tunnel.in <- p
			receive(t, r.stack)
		}
		byTunnel(tcp(syn, 1, 0))
		byTunnel(tcp(ack, 2, 0))
		own := clientPort(5)
		r.send(t, r.stack, tcpFrom(own, syn, 1, 0), tcpFrom(own, ack, 2, 0))

		r.cancel()
		began := time.Now()
		receive(t, r.network) // Both clients are prompted.
		receive(t, r.network)
		require.Equal(t, 8*time.Second, time.Since(began))
		r.send(t, r.stack, tcpFrom(own, ack, 2, 0))
		require.Empty(t, r.network.out)
		byTunnel(tcp(ack, 2, 0))
		require.Len(t, r.network.out, 1, "the client's reset")
		r.stop(t)
		require.NotContains(t, r.log.String(), "WARN", "it would count this host's own client")
	})
}

func TestAPortThatIsReusedDuringTheResetsGetsNone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, -1, nil)
		r.send(t, r.tunnel, tcp(syn, 1, 0), tcp(ack, 2, 0), tcp(finAck, 2, 0))
		r.cancel()
		receive(t, r.network) // the prompt
		r.send(t, r.stack, tcp(syn, 1000, 0), tcp(ack, 1001, 0))
		r.stop(t)
		require.Empty(t, r.network.out)
	})
}

func TestARouterDrainsIfItsClusterEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, 0, nil)
		r.send(t, r.tunnel, tcp(syn, 1, 0), tcp(ack, 2, 0))
		close(r.cluster.closed)
		time.Sleep(5 * time.Second)
		r.send(t, r.tunnel, tcp(ack, 2, 10))
		r.send(t, r.stack, tcpFrom(clientPort(5), syn, 1, 0))
		require.ErrorContains(t, <-r.ended, "Router.Cluster has failed, or was closed")
	})
}

func TestADeviceThatFailsEndsADrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, time.Hour, nil)
		r.send(t, r.tunnel, tcp(syn, 1, 0), tcp(ack, 2, 0))
		r.cancel()
		time.Sleep(time.Minute)
		began := time.Now()
		r.stack.err <- io.ErrUnexpectedEOF
		require.ErrorIs(t, <-r.ended, io.ErrUnexpectedEOF)
		require.Zero(t, time.Since(began))
	})
}

func TestARouterFollowsTheServicesThatItGetsLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := runClustered(t, -1, func(cfg *dpr.Config, _ *fakeCluster) { cfg.Services[0].Name = "unknown" })
		r.send(t, r.stack, tcpFrom(clientPort(5), syn, 1, 0))
		require.NoError(t, r.Engine.SetServices([]dpr.Service{serviceToH2("web")}))
		time.Sleep(time.Second)
		r.send(t, r.tunnel, tcp(syn, 1, 0))
		r.stop(t)
		require.Equal(t, 1, strings.Count(r.log.String(), "WARN"))
		require.Contains(t, r.log.String(), "has no hosts in Router.Cluster")
	})
}

func TestALogThatBlocksStallsNeitherSnapshotsNorADrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unread, log := io.Pipe()
		defer unread.Close()
		r := runClustered(t, 0, func(cfg *dpr.Config, _ *fakeCluster) {
			cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
			cfg.Services = append(cfg.Services, dpr.Service{Name: "unknown", Port: 25, Addrs: selfHost.Frontends, Policy: sendTo("h2")})
		})
		r.send(t, r.tunnel, tcp(syn, 1, 0), tcp(ack, 2, 0))
		require.Less(t, r.stop(t), 9*time.Second)
	})
}

// A program with a loop of its own ticks between its packets.
func TestALogThatBlocksStallsNoTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unread, log := io.Pipe()
		defer unread.Close()
		b := &fixture{t: t, now: time.Now()}
		b.Engine = newEngine(t, dpr.Config{MaxFlows: 1000, Services: []dpr.Service{serviceToH2("web")}, Logger: slog.New(slog.NewTextHandler(log, nil))})
		self := selfHost
		self.Weight = 1
		draining := lb.Host{ID: "h2", Weight: 1, Flags: lb.Draining, Addr: peerAddr, Frontends: []netip.Addr{peerAddr}}
		require.NoError(t, b.Update("web", &lb.Snapshot{Hosts: []lb.Host{self, draining}}, b.now))
		require.Equal(t, dpr.ToPeer, b.fromNetwork(tcp(syn, 1, 0)).Verdict)
		b.Tick(b.now)

		line := make([]byte, 1000)
		_, err := unread.Read(line)
		require.NoError(t, err)
		require.Contains(t, string(line), "lb.Host.Eligible")
	})
}
