package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

// A quiet is a device and a tunnel where nothing arrives. Its readers take a second to see that it is closed.
type quiet struct {
	stubTunnel
	closed  chan struct{}
	once    sync.Once
	readers atomic.Int32
}

func (q *quiet) Read([]dpr.Packet) (int, error) {
	q.readers.Add(1)
	defer q.readers.Add(-1)
	<-q.closed
	<-time.After(time.Second)
	return 0, os.ErrClosed
}

func (q *quiet) Close() error { q.once.Do(func() { close(q.closed) }); return nil }

type noReports struct {
	*loadinfo.Broadcaster
	keys *loadinfo.Keyring
}

func (*noReports) Run(context.Context) error     { return nil }
func (r *noReports) SetKeys(k *loadinfo.Keyring) { r.keys = k }

// A lively kernel counts heartbeats, and fails to close.
type lively struct {
	datapathtest.Idle
	beats atomic.Int32
}

func (k *lively) Beat()        { k.beats.Add(1) }
func (k *lively) Close() error { return io.ErrClosedPipe }

func TestHowRunEnds(t *testing.T) {
	for _, end := range []string{"failure", "context", "Close"} {
		withPeer(t, func(t *testing.T, n *Node, _ *stub) {
			q, k, h, ended := &quiet{closed: make(chan struct{})}, new(lively), &n.host, false
			h.system, h.Device, h.Tunnel, h.Reports, h.Listener = systemOf(k), q, q, nil, line{closed: make(chan struct{})}
			n.channel, _ = n.newChannel()
			n.reports, h.Listener = new(noReports), nil
			h.runs = append(h.runs, func(context.Context) error { <-time.After(2 * time.Second); ended = true; return io.EOF })
			ctx, cancel := context.WithTimeout(t.Context(), map[string]time.Duration{"failure": time.Minute, "context": time.Second}[end])
			defer cancel()
			handToPeer(n, "203.0.113.1:1")
			var err error
			if end == "Close" {
				err = n.Close()
			} else {
				err = n.Run(ctx)
				require.Positive(t, k.beats.Load())
			}
			require.True(t, ended, "it waits for all parts")
			require.Zero(t, q.readers.Load())
			require.Empty(t, slices.Collect(n.engine.Flows(time.Now())), "the flow table is released")
			require.ErrorIs(t, err, io.ErrClosedPipe)
			require.Equal(t, end == "failure", errors.Is(err, io.EOF), "errors during a shutdown do not count")
		})
	}
}

// A part does not repeat work that hangs, and waits for it at the end.
func TestPartsWaitForSlowWork(t *testing.T) {
	for _, work := range []string{"confirm", "prove", "inquire", "move"} {
		withPeer(t, func(t *testing.T, n *Node, _ *stub) {
			var ended atomic.Int32
			hang := func() error { <-time.After(time.Hour); ended.Add(1); return io.EOF }
			ask := func(context.Context, *loadinfo.Member, string, any, any) error { return hang() }
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			run := n.failover.run
			switch work {
			case "confirm":
				run, n.confirmer.ask = n.confirmer.run, ask
				go idleAtPeer(n)
			case "prove":
				run, n.prover.ask = n.prover.run, ask
				n.claims.add(loadinfo.Report{Node: n.peers["b"].Node}, time.Now())
			case "inquire":
				n.host.Dial = func(context.Context, netip.AddrPort) (net.Conn, error) { return nil, hang() }
				defer func() { require.Zero(t, n.signs.of["b"].lost, "a shutdown is not the peer's fault") }()
			case "move":
				n.cfg.Move = func(context.Context, netip.Addr) error { return hang() }
				n.failover.mover.want(ctx, ips("192.0.2.1"))
			}
			require.NoError(t, run(ctx))
			require.EqualValues(t, 1, ended.Load(), work)
		})
	}
}

// idleAtPeer hands "b" a connection each second for 30 s. They stay silent, so the engine asks about them.
func idleAtPeer(n *Node) {
	for i := range 30 {
		handToPeer(n, fmt.Sprint("203.0.113.1:", i+1))
		n.engine.Tick(<-time.After(time.Second))
	}
}

func TestForgottenHostIsNotAsked(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		n.confirmer.board = loadinfo.NewBoard(loadinfo.BoardConfig{})
		runUntilEnd(t, n.confirmer.run)
		idleAtPeer(n)
		require.Zero(t, n.Status().Confirm.Asked)
	})
}

// A spy is a policy that keeps the last snapshot, and has a bug.
type spy struct{ last *lb.Snapshot }

func (s *spy) Build(snap *lb.Snapshot) lb.Picker { s.last = snap; return nil }

func TestWhatPoliciesSee(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		policy, cfg := new(spy), n.current.Load()
		cfg.Services[0].Policy, cfg.Servers = policy, []Server{webServer("s", "192.0.2.9:80")}
		n.choose(time.Now())
		require.Nil(t, policy.last, "a host that is joining serves its own clients")
		n.setState(loadinfo.Joining, loadinfo.Up)
		for _, n.drain = range []Drain{HandNothing, TakeNothing, 0} {
			n.choose(time.Now())
			require.Equal(t, n.drain == HandNothing, policy.last == nil)
		}
		usable := func() bool {
			require.NoError(t, n.replace(cfg, cfg))
			return policy.last.Hosts[1].Flags&lb.Unhealthy == 0
		}
		var now time.Time
		for seq := range uint64(10) { // until the peer has joined
			now = <-time.After(n.cfg.Period)
			b := n.peers["b"]
			require.NoError(t, n.board.Receive(loadinfo.Report{ID: "b", Boot: 1, Seq: 2 + seq, Weight: 1, Node: b.Node, Dialled: b.Dialled, Services: b.Services}, now))
		}
		require.True(t, usable())
		require.Len(t, policy.last.Hosts, 3)
		require.Equal(t, 10*n.cfg.Period, policy.last.Taken)
		require.Equal(t, now, n.trust.stayOf("b", "web").at)
		n.prober.on = true
		require.False(t, usable())
		n.prober.on, n.trust.stayOf("b", "web").until = false, now.Add(1)
		require.False(t, usable())
		n.sockets["web"] = tracking.Sockets{Live: new(atomic.Int32)}
		require.True(t, usable(), "without a count of arrivals nothing can be compared")
		require.Equal(t, 1, strings.Count(s.logged(), "level=ERROR"))
	})
}

func TestRefreshesAreSpaced(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		policy := new(spy)
		n.current.Load().Services[0].Policy, s.mtu = policy, 1400
		n.setState(loadinfo.Joining, loadinfo.Up)
		n.refresh(<-time.After(cadence.Wait(time.Now(), cadence.Period))) // so that nothing else comes in between
		runUntilEnd(t, n.follow)
		for _, change := range []func(){func() { signal(n.prober.changed) }, func() { n.board.SetHealthy("web", false) }} {
			last := policy.last
			change()
			<-time.After(refreshEvery)
			synctest.Wait()
			require.Equal(t, last.Taken+refreshEvery, policy.last.Taken)
		}
		require.Equal(t, 1400-gue.Overhead(false), n.Status().MTU["b"])
	})
}

func TestWhatReconfigureKeepsAndChecks(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		cfg, reports := smallConfig(), new(noReports)
		cfg.MaxFlows, cfg.Services[0].Addrs, n.reports = n.cfg.MaxFlows, ips("2001:db8::1"), reports
		cfg.Keys = []loadinfo.Key{{ID: 1, Secret: make([]byte, 32)}}
		n.current.Load().Keys = cfg.Keys
		require.NoError(t, n.Reconfigure(cfg), "the sources for NAT stay")
		require.Same(t, n.cfg.Logger, n.current.Load().Logger)
		require.Empty(t, n.current.Load().former, "the old address had no connections")
		require.NotNil(t, reports.keys)
		cfg.Services[0].Proto = dpr.UDP
		require.ErrorContains(t, n.Reconfigure(cfg), "give it another name")
		cfg.Report = nil
		require.ErrorContains(t, n.Reconfigure(cfg), "Report is empty")
	})
}

func TestWhenANewHostStopsHolding(t *testing.T) {
	for name, change := range map[string]func(*Node){
		"ready":      func(*Node) {},
		"joining":    func(n *Node) { n.state = loadinfo.Joining },
		"alone":      func(n *Node) { n.board = loadinfo.NewBoard(loadinfo.BoardConfig{}) },
		"open claim": func(n *Node) { n.claims.open[claim{}] = true },
	} {
		withPeer(t, func(t *testing.T, n *Node, s *stub) {
			n.state, n.cfg.NoTakeover, n.failover.recaller.of["b"] = loadinfo.Up, true, query{mute: true}
			n.host.system = systemOf(&linkRecorder{neighbours: neighbours{lost: ips("192.0.2.7")}})
			change(n)
			runUntilEnd(t, n.failover.run)
			require.Equal(t, name != "ready", n.failover.holding, name)
			require.Equal(t, ips("192.0.2.7"), n.failover.own.lost.get())
			n.Status() // its locks order these reads before the next round, for the race detector
			<-time.After(n.cfg.patience() + time.Second)
			synctest.Wait()
			require.Len(t, s.sent, 4, "%s: the held client is provoked twice", name)
		})
	}
}

func TestWhichAddressesAreAbandoned(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		n.peers = map[string]loadinfo.Member{"b": {Dialled: ips("192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4")}, "c": {}}
		next := map[string]loadinfo.Member{"b": {Dialled: ips("192.0.2.2")}, "c": {Dialled: ips("192.0.2.3")}}
		n.abandon(next, next)
		require.Equal(t, ips("192.0.2.4"), s.aborted)
		require.Contains(t, s.logged(), "peers=[b]")
		n.host.system = systemOf(datapathtest.Idle{})
		n.abandon(next, next)
		require.Empty(t, s.logged(), "there were no connections")
	})
}

func TestDeathDuringATakeover(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		handToPeer(n, "203.0.113.1:1")
		n.signs.reportedMissing("b", true)
		c := loadinfo.Member{ID: "c", Node: addrPorts("192.0.2.3:6080")[0], Takeovers: []loadinfo.HostID{loadinfo.HashHost("b"), loadinfo.HashHost("a")}}
		members := []loadinfo.Member{n.peers["b"], c, {ID: "no address"}, {ID: "never heard", Node: c.Node, State: loadinfo.Down}}
		require.NoError(t, n.followPeers(members))
		require.Len(t, s.peers, 2, "the kernel still answers from its address")
		require.Empty(t, s.logged())
		require.Len(t, s.sent, 2)
		require.NoError(t, dprtest.Check(s.sent[0].Bytes()))
		status := Status{Members: members}
		n.failover.set("b", &takeover{addrs: ips("192.0.2.2")})
		n.failover.describe(&status)
		members[1].Age = time.Hour
		n.failover.describe(&status)
		require.Equal(t, []Takeover{{Host: "b", By: "c", Why: "dead: silent for 0s"}}, status.Takeovers)

		n.failover.set("b", nil)
		members[1].Local = true
		n.failover.describe(&status)
		require.Empty(t, status.Takeovers[1].Addrs, "it has ended since this host's last report")
		members[1].Local = false

		require.False(t, n.failover.rivalled([]loadinfo.Member{{Local: true, Takeovers: c.Takeovers}}))
		for _, *n.signs.sign("c") = range []sign{{answered: true, lost: lostQuestions}, {dead: true}} {
			require.False(t, n.failover.rivalled(members))
		}
		require.False(t, n.failover.represented("b", members))
	})
}

func TestAddressesThatCanBeTakenOver(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		link, f, b := losePeer(n), n.failover, n.peers["b"]
		n.current.Load().AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
		b.Dialled = ips("2001:db8::", "203.0.113.2", "192.0.2.3")
		others := []loadinfo.Member{{ID: "c", Node: addrPorts("192.0.2.3:6080")[0]}}
		require.Equal(t, b.Dialled[:1], f.mayTake(&b, others))
		n.cfg.Move = func(context.Context, netip.Addr) error { return nil }
		require.Equal(t, b.Dialled[:2], f.mayTake(&b, others))
		require.True(t, f.neighbours(&b, new(loadinfo.Member)))
		f.takeOver(t.Context(), new(loadinfo.Member), roster{})
		require.Empty(t, f.hosts())
		f.takeOver(t.Context(), &b, roster{others, time.Now()})
		require.Contains(t, f.mover.cancel, b.Dialled[1])
		require.Contains(t, f.recaller.of, "c", "it was queried")
		link.taken = true
		f.takeOver(t.Context(), &b, roster{})
		require.True(t, n.signs.alive("b"))
	})
}

func TestUnansweredClaimsAreBounded(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		c := n.claims
		for i := range maxClaims + 1 {
			c.noteAnswer(fmt.Sprint(i), false, time.Second)
		}
		n.prover.ask = func(context.Context, *loadinfo.Member, string, any, any) error { return nil }
		runUntilEnd(t, n.prover.run)
		c.add(loadinfo.Report{ID: "0", Node: addrPorts("192.0.2.3:6080")[0]}, time.Now())
		synctest.Wait()
		require.True(t, c.none())
		require.Len(t, c.unanswered, maxClaims-1)
		<-time.After(2 * time.Second)
		ended, cancel := context.WithCancel(t.Context())
		cancel()
		n.prover.proveOne(ended, new(saying))
		require.Len(t, c.unanswered, 1)
		require.Empty(t, s.logged(), "a shutdown is not the peer's fault")
	})
}
