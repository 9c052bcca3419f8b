package node

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A slowDevice is a device and a tunnel where nothing arrives. Its readers take a second to see that it is closed.
type slowDevice struct {
	stubTunnel
	closed  chan struct{}
	once    sync.Once
	readers atomic.Int32
}

func (q *slowDevice) Read([]dpr.Packet) (int, error) {
	q.readers.Add(1)
	defer q.readers.Add(-1)
	<-q.closed
	<-time.After(time.Second)
	return 0, os.ErrClosed
}

func (q *slowDevice) Close() error { q.once.Do(func() { close(q.closed) }); return nil }

type noReports struct {
	*reports.Broadcaster
	keys *reports.Keyring
}

func (*noReports) Run(context.Context) error    { return nil }
func (r *noReports) SetKeys(k *reports.Keyring) { r.keys = k }

// A heartbeatCounter counts heartbeats, and fails to close.
type heartbeatCounter struct {
	datapathtest.Idle
	beats atomic.Int32
}

func (k *heartbeatCounter) Heartbeat()   { k.beats.Add(1) }
func (k *heartbeatCounter) Close() error { return io.ErrClosedPipe }

func TestHowRunEnds(t *testing.T) {
	for _, end := range []string{"failure", "context", "at once"} {
		withPeer(t, func(t *testing.T, n *router, _ *stub) {
			q, k, h, ended := &slowDevice{closed: make(chan struct{})}, new(heartbeatCounter), &n.host, false
			h.system, h.Device, h.Tunnel, h.Reports, h.Listener = systemOf(k), q, q, nil, dprtest.Listen(netip.AddrPort{})
			n.channel, _ = rpc.New(rpc.Config{ID: "a", Keys: n.cfg.keyring, Listener: h.Listener, Known: n.isKnownPeer, Handler: http.NewServeMux()})
			n.transport, h.Listener = new(noReports), nil
			h.workers = append(h.workers, func(context.Context) error { <-time.After(2 * time.Second); ended = true; return io.EOF })
			ctx, cancel := context.WithTimeout(t.Context(), map[string]time.Duration{"failure": time.Minute, "context": time.Second}[end])
			defer cancel()
			addRedirectedFlow(n, "203.0.113.1:1")
			err := n.Run(ctx)
			if end != "at once" {
				require.Positive(t, k.beats.Load())
			}
			require.True(t, ended, "it waits for all parts")
			require.Zero(t, q.readers.Load())
			require.Empty(t, slices.Collect(n.engine.Control().DescribeFlows(time.Now())), "the flow table is released")
			require.ErrorIs(t, err, io.ErrClosedPipe)
			require.Equal(t, end == "failure", errors.Is(err, io.EOF), "errors during a shutdown do not count")
		})
	}
}

// A spyPolicy is a policy that keeps the last snapshot, and has a bug.
type spyPolicy struct{ last *lb.Snapshot }

func (s *spyPolicy) Build(snap *lb.Snapshot) lb.Picker { s.last = snap; return nil }

func TestWhatPoliciesSee(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		policy, cfg := new(spyPolicy), n.current.Load()
		cfg.Services[0].Policy = policy
		n.updatePickers(time.Now())
		require.Nil(t, policy.last, "a host that is joining serves its own clients")
		n.publishState(func(v *view) { v.joining = false })
		for _, drain := range []Drain{StopRedirecting, StopServing, 0} {
			n.Drain(drain)
			n.updatePickers(time.Now())
			require.Equal(t, drain == StopRedirecting, policy.last == nil)
		}
		usable := func() bool {
			require.NoError(t, n.replaceSetup(cfg, cfg))
			return policy.last.Hosts[1].Flags&lb.Unhealthy == 0
		}
		for seq := range uint64(10) { // until the peer has joined
			now := <-time.After(n.cfg.Period)
			b := n.wiring.peers["b"]
			require.NoError(t, n.table.Receive(reports.Report{ID: "b", Incarnation: 1, Seq: 2 + seq, Weight: 1, Node: b.Node, Frontends: b.Frontends, Services: b.Services}, now))
		}
		require.True(t, usable())
		require.Len(t, policy.last.Hosts, 2)
		require.Equal(t, 10*n.cfg.Period, policy.last.Taken)
		n.prober = probe.New(probe.Config{Offloads: true, Completed: n.engine.Control().CompletedHandshakes})
		require.False(t, usable())
		require.Equal(t, 1, strings.Count(s.logged(), "level=ERROR"))
	})
}

func TestWhatReconfigureKeepsAndChecks(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		cfg, reports := smallConfig(), new(noReports)
		cfg.MaxFlows, cfg.Services[0].Addrs, n.transport = n.cfg.MaxFlows, ips("2001:db8::1"), reports
		require.NoError(t, n.Reconfigure(cfg), "the sources for NAT stay")
		require.Same(t, n.cfg.Logger, n.current.Load().Logger)
		require.Empty(t, n.current.Load().formerServices, "the old address had no connections")
		require.NotNil(t, reports.keys)
		cfg.Services[0].Proto = dpr.UDP
		require.ErrorContains(t, n.Reconfigure(cfg), "give it another name")
	})
}

func TestOrphanedFlowsAreAborted(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		n.wiring.peers = map[string]reports.Member{"b": {Frontends: ips("192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4")}, "c": {}}
		next := map[string]reports.Member{"b": {Frontends: ips("192.0.2.2")}, "c": {Frontends: ips("192.0.2.3")}}
		n.flows.Abort(n.wiring.listOwnersAndOrphans(n.current.Load(), next, next))
		require.Equal(t, ips("192.0.2.4"), s.aborted)
		require.Contains(t, s.logged(), "peers=[b]")
	})
}

// A hookPolicy calls a function in the middle of the router's round.
type hookPolicy func()

func (hook hookPolicy) Build(snap *lb.Snapshot) lb.Picker {
	hook()
	return policies.Stay{}.Build(snap)
}

// A router's last report says that its host drains and that the router ends. A round that saw only the drain would
// bring in the backup, although clients should wait for the next router. The control is an ordinary drain, without
// Final, which must bring in the backup.
func TestLastReportDuringARoundBringsInNoBackup(t *testing.T) {
	for _, final := range []bool{false, true} {
		withPeer(t, func(t *testing.T, n *router, _ *stub) {
			b := n.wiring.peers["b"]
			report := reports.Report{ID: "b", Incarnation: 1, Seq: 1, Weight: 1, Node: b.Node, Frontends: b.Frontends, Services: b.Services}
			receive := func() {
				report.Seq++
				require.NoError(t, n.table.Receive(report, time.Now()))
			}
			for range 10 { // until the peer has joined
				<-time.After(n.cfg.Period)
				receive()
			}
			cfg, web := smallConfig(), new(spyPolicy)
			cfg.MaxFlows = n.cfg.MaxFlows
			cfg.Services = []Service{
				{Name: "mail", Port: 25, Policy: hookPolicy(receive)},
				{Name: "web", Port: 80, Policy: web, Backup: []string{n.cfg.ID}},
			}
			require.NoError(t, n.Reconfigure(cfg))
			n.publishState(func(v *view) { v.joining = false })
			backupServes := func() bool {
				n.Refresh()
				return web.last.Excluded[n.cfg.ID] == ""
			}
			require.False(t, backupServes())
			report.State, report.Final = reports.Draining, final
			n.Refresh() // the report arrives between the two services
			require.Equal(t, !final, backupServes(), "final: %v", final)
		})
	}
}
