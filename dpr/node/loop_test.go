package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/loadinfo"
)

// Package cluster tests the decisions. These tests show that the loop carries them out: they run it on a fake
// clock, with a kernel that records what it is told.

var (
	onLink  = netip.MustParsePrefix("192.0.2.0/24")
	missing = netip.MustParseAddr("192.0.2.2")
)

// A scene is the kernel, the network and the log of host a, and its only peer b, which the test plays.
type scene struct {
	datapathtest.Idle
	n    *Node
	stop func()

	mu sync.Mutex
	sceneState
	log strings.Builder
	seq uint64
}

// A sceneState is what a test may read and change.
type sceneState struct {
	reporting bool         // b's router runs
	ping      error        // what a connection to b's control port gives
	occupied  []netip.Addr // somebody answers there
	lost      []netip.Addr
	refuse    bool // the kernel takes no address of b

	applied                      datapath.State
	answered, announced, aborted []netip.Addr
	provoked                     int
	wrongOrder                   bool // an address was attracted before it was captured and held
}

// with lets the node settle, and then gives a test the state.
func (s *scene) with(f func(*sceneState)) {
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.sceneState)
}

// after waits, and returns the state.
func (s *scene) after(d time.Duration) (state sceneState) {
	<-time.After(d)
	s.with(func(now *sceneState) { state = *now })
	return state
}

// locked locks the scene, and returns the function that unlocks it.
func (s *scene) locked() func() { s.mu.Lock(); return s.mu.Unlock }

func (s *scene) OnLinkPrefix(a netip.Addr) (p netip.Prefix) {
	if onLink.Contains(a) {
		return onLink
	}
	return p
}

func (s *scene) IsIsolated(context.Context) bool        { return false }
func (s *scene) MissingAddrs([]netip.Addr) []netip.Addr { defer s.locked()(); return s.lost }
func (s *scene) InheritedCheckpoint() []byte            { defer s.locked()(); return s.applied.Checkpoint }
func (s *scene) Announce(a []netip.Addr) error          { defer s.locked()(); s.announced = a; return nil }

func (s *scene) Abort(a []netip.Addr) (int, error) {
	defer s.locked()()
	s.aborted = a
	return 1, nil
}

func (s *scene) IsAddrInUse(_ context.Context, a netip.Addr) bool {
	<-time.After(200 * time.Millisecond)
	defer s.locked()()
	return slices.Contains(s.occupied, a)
}

func (s *scene) YieldedAddrs() []netip.Addr {
	defer s.locked()()
	return slices.DeleteFunc(slices.Clone(s.answered), func(a netip.Addr) bool { return !slices.Contains(s.occupied, a) })
}

func (s *scene) SetProxied(addrs []netip.Addr) error {
	defer s.locked()()
	for _, a := range addrs {
		s.wrongOrder = s.wrongOrder || !slices.Contains(s.answered, a) && !s.captures(a)
	}
	s.answered = addrs
	return nil
}

func (s *scene) Apply(state datapath.State) error {
	defer s.locked()()
	if s.refuse && slices.Contains(datapath.Frontends(state.Services), missing) {
		return errors.New("map is full")
	}
	s.applied = state
	return nil
}

func (s *scene) TakeHeldFlows(addrs []netip.Addr) []dpr.FlowKey {
	return []dpr.FlowKey{{Client: addrPorts("203.0.113.1:1")[0], Frontend: netip.AddrPortFrom(addrs[0], 80)}}
}

func (s *sceneState) captures(a netip.Addr) bool {
	return slices.Contains(datapath.Frontends(s.applied.Services), a)
}

func (s *sceneState) holds(a netip.Addr) bool { return s.applied.Holds[a].After(time.Now()) }

type (
	sceneLog     struct{ *scene }
	sceneReplies struct{ *scene }
)

func (s sceneLog) Write(b []byte) (int, error) { defer s.locked()(); return s.log.Write(b) }

func (s sceneReplies) Write(p []dpr.Packet) (int, error) {
	defer s.locked()()
	s.provoked += len(p)
	return len(p), nil
}

// events returns the events that were logged since the last call.
func (s *scene) events() string {
	synctest.Wait()
	defer s.locked()()
	var list []string
	for field := range strings.FieldsSeq(s.log.String()) {
		if name, is := strings.CutPrefix(field, "event="); is {
			list = append(list, name)
		}
	}
	s.log.Reset()
	return strings.Join(list, " ")
}

func (s *scene) dial(ctx context.Context, _ netip.AddrPort) (net.Conn, error) {
	s.mu.Lock()
	err := s.ping
	s.mu.Unlock()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		<-ctx.Done()
	}
	return nil, err
}

// start starts a's router, which inherits what the last one has applied.
func (s *scene) start(t *testing.T, edit func(*Config)) {
	cfg := smallConfig()
	cfg.Keys, cfg.Logger = []loadinfo.Key{{ID: 1, Secret: make([]byte, 32)}}, slog.New(slog.NewTextHandler(sceneLog{s}, nil))
	if edit != nil {
		edit(&cfg)
	}
	n, err := assemble(cfg, Host{
		system: systemOf(s), Device: struct{ dpr.Device }{}, Replies: sceneReplies{s}, Tunnel: stubTunnel{}, Reports: new(net.UDPConn),
		Listener: new(net.TCPListener), Dial: s.dial, pinned: true,
	})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = n.runLoop(ctx) })
	running.Go(func() { s.report(ctx, n) })
	s.n, s.stop = n, func() { cancel(); running.Wait(); n.engine.Close() }
}

// report sends b's reports while its router runs.
func (s *scene) report(ctx context.Context, to *Node) {
	for ; ctx.Err() == nil; pause(ctx, to.cfg.Period) {
		s.mu.Lock()
		s.seq++
		seq, reporting := s.seq, s.reporting
		s.mu.Unlock()
		if reporting {
			_ = to.board.ReceiveVerified(loadinfo.Report{
				ID: "b", Incarnation: 1, Seq: seq, Weight: 1, Node: netip.AddrPortFrom(missing, defaultTunnelPort), Frontends: []netip.Addr{missing},
				Services: []loadinfo.ServiceReport{{ID: loadinfo.HashService("web"), Healthy: true, Weight: 1, Frontends: []netip.Addr{missing}}},
			}, time.Now())
		}
	}
}

// inScene runs a test once b has joined. b never responds to a sync, so a has stopped waiting for that.
func inScene(t *testing.T, edit func(*Config), test func(*testing.T, *scene)) {
	synctest.Test(t, func(t *testing.T) {
		s := &scene{sceneState: sceneState{reporting: true, ping: syscall.ECONNREFUSED}}
		s.start(t, edit)
		defer func() { s.stop() }()
		first := s.after(0)
		require.True(t, first.holds(s.n.cfg.Addr), "a new router knows no connections")
		later := s.after(s.n.cfg.patience() + 5*time.Second)
		require.False(t, later.holds(s.n.cfg.Addr))
		require.Equal(t, 4, later.provoked, "a client that was held gets two segments, twice")
		require.Equal(t, []string{"b"}, s.n.Status().SyncFailed)
		require.Equal(t, "host-joined", s.events())
		test(t, s)
		require.False(t, s.after(0).wrongOrder)
	})
}

func switchOff(s *sceneState) { s.reporting, s.ping = false, os.ErrDeadlineExceeded }
func switchOn(s *sceneState)  { s.reporting, s.ping = true, syscall.ECONNREFUSED }

// takeOver switches b off, and requires that a answers for it.
func (s *scene) takeOver(t *testing.T) {
	t.Helper()
	s.with(switchOff)
	now := s.after(2 * time.Second)
	require.Equal(t, []netip.Addr{missing}, now.answered)
	require.True(t, now.holds(missing))
	require.Equal(t, "host-silent address-taken", s.events())
}

func TestHostDiesAndReturns(t *testing.T) {
	inScene(t, nil, func(t *testing.T, s *scene) {
		handToPeer(s.n, "203.0.113.1:1")
		s.takeOver(t)
		require.Equal(t, []string{"b"}, s.n.Status().Unreachable)
		waiting := s.after(24 * time.Second)
		require.True(t, waiting.holds(missing))

		dead := s.after(2 * time.Second)
		require.Equal(t, "host-dead", s.events())
		require.False(t, dead.holds(missing))
		require.Greater(t, dead.provoked, waiting.provoked)
		require.True(t, dead.applied.Peers[0].Dead, "the kernel still answers from its address")
		require.Empty(t, dead.aborted, "connections that were dialled there go on")
		status := s.n.Status()
		require.Equal(t, []string{"b"}, status.Dead)
		require.Equal(t, []any{"b", "a", ips("192.0.2.2")}, []any{status.Takeovers[0].Host, status.Takeovers[0].By, status.Takeovers[0].Addrs})

		s.with(switchOn)
		back := s.after(3 * time.Second)
		require.Empty(t, back.answered)
		require.False(t, back.captures(missing))
		require.ElementsMatch(t, []string{"address-returned", "host-back"}, strings.Fields(s.events()))
	})
}

func TestWhoseAddressesAreTaken(t *testing.T) {
	for name, tt := range map[string]struct {
		edit  func(*Config)
		taken bool
	}{
		"with a key":                {nil, true},
		"NoTakeover":                {func(c *Config) { c.NoTakeover = true }, false},
		"no key":                    {func(c *Config) { c.Keys = nil }, false},
		"no key, but AliasPrefixes": {func(c *Config) { c.Keys, c.AliasPrefixes = nil, []netip.Prefix{onLink} }, true},
		"outside of AliasPrefixes":  {func(c *Config) { c.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("198.51.100.0/24")} }, false},
		"this host has it, too":     {func(c *Config) { c.Services[0].Addrs = []netip.Addr{c.Addr, missing} }, false},
	} {
		t.Run(name, func(t *testing.T) {
			inScene(t, tt.edit, func(t *testing.T, s *scene) {
				s.with(switchOff)
				require.Equal(t, tt.taken, len(s.after(5*time.Second).answered) == 1)
				servesNone := name == "outside of AliasPrefixes" || name == "this host has it, too"
				require.Equal(t, !tt.taken && !servesNone, s.after(30*time.Second).aborted != nil,
					"connections that were dialled there are reset unless somebody answers for it")
			})
		})
	}
}

func TestWhatEndsATakeover(t *testing.T) {
	for name, end := range map[string]func(*scene){
		"another machine": func(s *scene) { s.with(func(s *sceneState) { s.occupied = []netip.Addr{missing} }) },
		"Forget":          func(s *scene) { require.NoError(t, s.n.Forget("b")) },
		"the limit":       func(*scene) { <-time.After(time.Minute) },
	} {
		t.Run(name, func(t *testing.T) {
			limit := func(c *Config) { c.TakeoverLimit = map[string]time.Duration{"the limit": time.Minute}[name] }
			inScene(t, limit, func(t *testing.T, s *scene) {
				require.ErrorContains(t, s.n.Forget("b"), "still reports")
				require.ErrorContains(t, s.n.Forget("x"), `no other host is called "x"`)
				s.takeOver(t)
				end(s)
				ended := s.after(time.Second)
				require.Empty(t, ended.answered)
				require.False(t, ended.captures(missing))
				require.Contains(t, s.events(), "address-returned")
				require.Equal(t, name == "another machine", len(s.n.Status().Members) == 2)

				s.stop()
				s.start(t, limit)
				require.Empty(t, s.after(time.Minute).answered, "the next router leaves it alone, too")
				require.NotContains(t, s.events(), "address-taken")
			})
		})
	}
}

func TestNextRouterInheritsPeersAndTakeovers(t *testing.T) {
	for _, back := range []bool{false, true} {
		t.Run(fmt.Sprint("back=", back), func(t *testing.T) {
			inScene(t, nil, func(t *testing.T, s *scene) {
				s.takeOver(t)
				s.stop()
				s.start(t, nil)
				first := s.after(0)
				require.True(t, first.captures(missing) && first.holds(missing))
				require.Equal(t, "b", first.applied.Peers[0].Name)
				require.Empty(t, first.answered, "it looks first")
				if back {
					s.with(switchOn)
				}
				later := s.after(3 * time.Second)
				require.Equal(t, !back, later.captures(missing))
				require.Equal(t, !back, len(later.answered) == 1)
				s.after(30 * time.Second)
				require.Equal(t, !back, slices.Contains(s.n.Status().Dead, "b"))
			})
		})
	}
}

func TestRouterOfAnotherClusterInheritsNothing(t *testing.T) {
	named := func(name string) func(*Config) { return func(c *Config) { c.Cluster = name } }
	for name, peers := range map[string]int{"blue": 1, "green": 0} {
		inScene(t, named("blue"), func(t *testing.T, s *scene) {
			s.takeOver(t)
			s.stop()
			s.start(t, named(name))
			require.Len(t, s.after(0).applied.Peers, peers, name)
		})
	}
}

func TestAddressThatCannotBeCapturedIsNotAttracted(t *testing.T) {
	inScene(t, nil, func(t *testing.T, s *scene) {
		s.with(func(s *sceneState) { switchOff(s); s.refuse = true })
		require.Empty(t, s.after(10*time.Second).answered)
		s.with(func(*sceneState) { require.Equal(t, 1, strings.Count(s.log.String(), "map is full")) })
		s.with(func(s *sceneState) { s.refuse = false })
		require.Len(t, s.after(5*time.Second).answered, 1)
	})
}

func TestLostAddressIsLoggedOnce(t *testing.T) {
	inScene(t, nil, func(t *testing.T, s *scene) {
		for _, lost := range [][]netip.Addr{{s.n.cfg.Addr}, {s.n.cfg.Addr}, nil} {
			s.with(func(s *sceneState) { s.lost = lost })
			s.after(time.Second)
			require.Equal(t, lost, s.n.Status().Lost)
		}
		require.Equal(t, "address-gone address-back", s.events())
	})
}

func TestMoveFollowsTakeovers(t *testing.T) {
	var moves sync.Map
	move := func(ctx context.Context, a netip.Addr) error { moves.Store(a, ctx); return nil }
	inScene(t, func(c *Config) { c.MoveAddr = move }, func(t *testing.T, s *scene) {
		s.takeOver(t)
		moving, _ := moves.Load(missing)
		require.NoError(t, moving.(context.Context).Err())
		s.with(switchOn)
		s.after(time.Second)
		require.Error(t, moving.(context.Context).Err())
	})
}

// A host that still answers at one address is taken over only if it has evidently lost its node address. All
// addresses are probed at once.
func TestHostThatKeepsAnAddress(t *testing.T) {
	inScene(t, func(c *Config) { c.MoveAddr = func(context.Context, netip.Addr) error { return nil } }, func(t *testing.T, s *scene) {
		s.with(func(s *sceneState) { s.occupied = []netip.Addr{missing} })
		for node, there := range map[string]bool{"192.0.2.3": false, "192.0.2.2": true, "203.0.113.2": true} {
			began := time.Now()
			b := loadinfo.Member{ID: "b", Node: addrPorts(node + ":6080")[0], Frontends: ips(node, "192.0.2.2", "192.0.2.4")}
			vacant, ownerIsThere := s.n.probeAddrs(t.Context(), b)
			require.Equal(t, there, ownerIsThere, node)
			require.NotContains(t, vacant, missing)
			require.Equal(t, 200*time.Millisecond, time.Since(began))
		}
	})
}

func TestReportsNeedVerifying(t *testing.T) {
	withPeer(t, func(t *testing.T, a *Node, s *stub) {
		b, _ := answeringPeer(t, a)
		host := a.wiring.peers["b"]
		_, err := a.verify(t.Context(), &host, b.boot)
		require.NoError(t, err)
		_, err = a.verify(t.Context(), &host, b.boot-1)
		require.ErrorIs(t, err, errFormerLife)
		for id, want := range map[string]string{"b": "has not confirmed", "c": `one node address.*\[b c\]`} {
			for range 2 {
				a.logUnverified(&loadinfo.Member{ID: id, Node: host.Node}, io.EOF)
			}
			require.Regexp(t, "^.*"+want+".*\n$", s.logged())
			<-time.After(time.Minute)
		}
	})
}
