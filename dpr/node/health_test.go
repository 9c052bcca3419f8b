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

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/health"
)

// runUntilEnd runs a part of a node until the test ends.
func runUntilEnd(t *testing.T, run func(context.Context) error) {
	ended := make(chan error)
	go func() { ended <- run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	synctest.Wait()
}

func TestOwnServerIsFoundOnAnyPort(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		n.setState(loadinfo.Up)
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

func TestNATBackendsInSnapshots(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		cfg, m := n.current.Load(), n.monitor
		cfg.NATBackends = []NATBackend{webBackend("0", "192.0.2.9:80"), webBackend("1", "192.0.2.9:81"), webBackend("2", "192.0.2.9:82"), {ID: "b"}}
		cfg.NATBackends[1].Weight, cfg.NATBackends[2].Weight = new(7), new(0)
		cfg.removedBackends = []NATBackend{webBackend("removed", "192.0.2.9:83")}
		cfg.Services[0].Check = func(at netip.AddrPort) health.Check {
			return func(ctx context.Context) error {
				if at.Port() == 82 {
					<-ctx.Done() // no result yet
				}
				return map[uint16]error{81: errors.New("refused")}[at.Port()]
			}
		}
		runUntilEnd(t, m.run)
		snap := n.table.Snapshot("web", time.Now())
		m.addBackends(snap, "web", time.Now().Add(time.Minute))
		require.Equal(t, []string{"1 unhealthy", "2 no-weight", "a joining"}, listExcluded(n))
		require.Len(t, snap.Hosts, 4, "a server hides a peer with its ID")
		require.Equal(t, 3, snap.Self())
		require.Equal(t, lb.HashMembers(snap.Hosts), snap.MembersHash)
		require.Equal(t, time.Minute, snap.Hosts[0].Uptime)
		require.Zero(t, snap.Hosts[0].Conns)
		status := n.Status().NATBackends
		for i, weight := range []uint16{100, 7, 0} {
			require.Equal(t, weight, snap.Hosts[i].Weight)
			require.Equal(t, weight, status[i].Weight)
			require.Equal(t, NATBackendService{Proto: dpr.TCP, Endpoints: cfg.NATBackends[i].Services["web"], Healthy: i == 0}, status[i].Services["web"])
		}
		require.Zero(t, status[4].Weight, "it was removed")
	})
}

// The schedule of a service holds for this host's server and for NAT backends.
func TestCheckSchedule(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		var calls [2]atomic.Int32
		cfg := n.current.Load()
		cfg.NATBackends = []NATBackend{webBackend("s", "192.0.2.9:81")}
		cfg.Services[0].CheckSchedule = health.Schedule{Interval: 10 * time.Second, Timeout: 20 * time.Second, Fall: 2}
		cfg.Services[0].Check = func(at netip.AddrPort) health.Check {
			return func(ctx context.Context) error {
				if calls[at.Port()-80].Add(1) == 1 {
					return nil
				}
				<-ctx.Done()
				return errors.New("refused")
			}
		}
		runUntilEnd(t, n.monitor.run)
		healthy := func() []bool {
			return []bool{n.monitor.isHealthy("web"), n.monitor.backendStatus()[0].Services["web"].Healthy}
		}
		time.Sleep(57 * time.Second)
		require.Equal(t, []bool{true, true}, healthy(), "one check has timed out")
		time.Sleep(6 * time.Second)
		require.Equal(t, []bool{false, false}, healthy(), "two have")
		require.EqualValues(t, 3, calls[0].Load())
	})
}

// listExcluded returns the hosts that get no connections now, each with its reason and, if only one is affected, the frontend.
func listExcluded(n *Node) (list []string) {
	n.updatePickers(time.Now())
	for _, x := range n.Status().Exclusions {
		list = append(list, x.Host+" "+x.Reason)
		if x.Frontend.IsValid() {
			list[len(list)-1] += " " + x.Frontend.String()
		}
	}
	return list
}

func TestMonitorEndsIfItCannotCheck(t *testing.T) {
	n := new(stub).node(t)
	n.current.Load().Services[0].Name = ""
	signal(n.monitor.changed)
	require.ErrorContains(t, n.monitor.run(t.Context()), "without a Name")
}
