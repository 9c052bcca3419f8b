package node

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/loadinfo"
)

// A linkRecorder lists what a failover asks of the kernel.
type linkRecorder struct {
	neighbours
	calls   []string
	failing string // the operation that fails

	own, accepted []netip.Addr
	holds         map[netip.Addr]time.Time
}

func (l *linkRecorder) call(name string, addrs []netip.Addr) error {
	if l.calls = append(l.calls, fmt.Sprint(name, addrs)); name == l.failing {
		return errors.New(name + " failed")
	}
	return nil
}

func (l *linkRecorder) Answer(a []netip.Addr) error   { return l.call("answer", a) }
func (l *linkRecorder) Announce(a []netip.Addr) error { return l.call("announce", a) }

// Apply records what has changed.
func (l *linkRecorder) Apply(s datapath.State) (err error) {
	if l.own == nil {
		l.own = s.Services[0].Addrs[:1]
	}
	var accepted, held, released []netip.Addr
	for _, a := range s.Services[0].Addrs {
		if !slices.Contains(l.own, a) {
			accepted = append(accepted, a)
		}
	}
	for _, a := range slices.SortedFunc(maps.Keys(s.Holds), netip.Addr.Compare) {
		switch was, known := l.holds[a]; {
		case known && was.Equal(s.Holds[a]):
		case s.Holds[a].IsZero():
			released = append(released, a)
		default:
			held = append(held, a)
		}
	}
	if !slices.Equal(accepted, l.accepted) {
		err = l.call("accept", accepted)
	}
	if held != nil {
		err = errors.Join(err, l.call("hold", held))
	}
	if released != nil {
		err = errors.Join(err, l.call("release", released))
	}
	if l.holds = s.Holds; err == nil {
		l.accepted = accepted
	}
	return err
}

func (l *linkRecorder) Held(a []netip.Addr) [][2]netip.AddrPort {
	return [][2]netip.AddrPort{{addrPorts("203.0.113.1:1")[0], netip.AddrPortFrom(a[0], 80)}}
}

// decide lets the node decide about takeovers, and returns the calls that this caused.
func (l *linkRecorder) decide(t *testing.T, n *Node) string {
	l.calls = nil
	n.failover.decide(t.Context(), roster{n.board.Members(time.Now()), time.Now()})
	return strings.Join(l.calls, " ")
}

// losePeer makes "b" go missing.
func losePeer(n *Node) *linkRecorder {
	link := &linkRecorder{holds: n.desired.state.Holds}
	n.host.system, n.current.Load().AliasPrefixes = systemOf(link), []netip.Prefix{onLink}
	n.signs.reportedMissing("b", false)
	<-time.After(2 * time.Second)
	return link
}

func TestHostComesBackWithAnotherID(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		link, b := losePeer(n), n.peers["b"]
		link.decide(t, n)
		require.Len(t, n.Status().Takeovers, 1)
		require.NoError(t, n.board.ReceiveProven(loadinfo.Report{ID: "c", Boot: 2, Node: b.Node, Dialled: b.Dialled}, time.Now()))
		link.decide(t, n)
		require.Empty(t, n.Status().Takeovers)
	})
}

func TestRecordsOfForgottenHostsExpire(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		for _, id := range []string{"b", "gone"} {
			n.signs.reportedMissing(id, true)
			n.trust.stayOf(id, "web").note(0, 0, time.Now())
			n.failover.countMove(id)
		}
		<-time.After(movesTime) // as if this process were suspended
		n.signs.started("joining", false)
		n.trust.stayOf("server", "web").note(0, 0, time.Now())
		n.trust.stayOf("b", "web").until = time.Now().Add(distrustFor)
		n.failover.countMove("b")

		now := <-time.After(time.Second)
		n.inquire(t.Context(), nil, []loadinfo.Member{{ID: "b"}}, now)
		n.refresh(now)
		n.failover.countMove("c")
		require.NotContains(t, n.signs.of, "gone")
		require.True(t, n.signs.dead("b"))
		require.True(t, n.signs.expected("joining"))
		require.NotContains(t, n.trust.lasting, stayKey{"gone", "web"})
		require.NotZero(t, n.trust.stayOf("server", "web").at)
		require.NotZero(t, n.trust.stayOf("b", "web").until)
		require.NotContains(t, n.failover.moves, "gone")
		require.Contains(t, n.failover.moves, "b")
	})
}

func TestKernelErrorsInATakeover(t *testing.T) {
	for failing, takeovers := range map[string]int{"accept": 0, "hold": 1, "answer": 1} {
		withPeer(t, func(t *testing.T, n *Node, s *stub) {
			link := losePeer(n)
			link.failing = failing
			link.decide(t, n)
			require.Contains(t, s.logged(), failing+" failed")
			require.Len(t, n.failover.hosts(), takeovers, failing)
		})
	}
}

func TestWhoseTurnItIs(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		losePeer(n)
		ids := make(map[bool]string) // by whether they rank above this host
		for i := 0; len(ids) < 2; i++ {
			ids[rank("b", fmt.Sprint(i)) > rank("b", "a")] = fmt.Sprint(i)
		}
		b, claim := n.board.Member("b", time.Now()), []loadinfo.HostID{loadinfo.HashHost("b")}
		near, far := addrPorts("192.0.2.3:1")[0], addrPorts("203.0.113.3:1")[0]
		for name, tt := range map[string]struct {
			other        loadinfo.Member
			takes, keeps bool
		}{
			"lower":                  {loadinfo.Member{ID: ids[false], Node: near}, true, true},
			"lower, has taken over":  {loadinfo.Member{ID: ids[false], Node: near, Takeovers: claim}, false, true},
			"higher":                 {loadinfo.Member{ID: ids[true], Node: near}, false, true},
			"higher, has taken over": {loadinfo.Member{ID: ids[true], Node: near, Takeovers: claim}, false, false},
			"higher, no router":      {loadinfo.Member{ID: ids[true], Node: near, Takeovers: claim, Age: turnPeriods * n.cfg.Period}, true, true},
			"higher, elsewhere":      {loadinfo.Member{ID: ids[true], Node: far}, true, true},
			"higher, dialled here":   {loadinfo.Member{ID: ids[true], Node: far, Dialled: ips("192.0.2.3")}, false, true},
		} {
			members := []loadinfo.Member{tt.other}
			n.failover.set("b", nil)
			require.Equal(t, tt.takes, n.failover.chosen(&b, members), name)
			require.False(t, n.failover.rivalled(members), name)
			n.failover.set("b", new(takeover))
			require.Equal(t, tt.keeps, n.failover.chosen(&b, members), name)
			require.Equal(t, tt.other.Takeovers != nil, n.failover.rivalled(members), name)
		}
		n.failover.set("b", nil)
		*n.signs.sign("missing") = sign{answered: true, lost: lostQuestions}
		for _, other := range []loadinfo.Member{{ID: "missing"}, {ID: "a", Local: true}} {
			other.Node, other.Takeovers = near, claim
			require.True(t, n.failover.chosen(&b, []loadinfo.Member{other}), "the claim of %q is out of date", other.ID)
		}
	})
}

func TestLostAddressIsLoggedOnce(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		link := losePeer(n)
		for _, link.lost = range [][]netip.Addr{nil, {n.cfg.Addr}, {n.cfg.Addr}, nil} {
			n.checkOffer(time.Now())
			require.Equal(t, link.lost, n.Status().Lost)
		}
		require.Regexp(t, `^.*address-gone.*\n.*address-back\n$`, s.logged())
	})
}

// Peers used to take over an address that was only in a host's configuration.
func TestOnlyOwnedAddressesAreReported(t *testing.T) {
	both := ips("192.0.2.1", "192.0.2.77")
	n, link := new(stub).node(t), &neighbours{lost: both[1:]}
	n.host.system, n.current.Load().Services[0].Addrs = systemOf(link), both
	reported := func() []netip.Addr {
		n.checkOffer(time.Now())
		return n.board.Members(time.Now())[0].Dialled
	}
	require.NoError(t, n.introduce(n.current.Load()))
	require.Equal(t, both[:1], reported())
	link.lost = nil
	require.Equal(t, both, reported())
	link.lost = both[1:]
	require.NoError(t, n.introduce(n.current.Load()))
	require.Equal(t, both, reported(), "it may come back")
}

func TestSharedAddressIsNamed(t *testing.T) {
	s := new(stub)
	_, err := s.node(t).current.Load().believe(s, map[string]loadinfo.Member{
		"b": {ID: "b", Node: addrPorts("192.0.2.2:6080")[0], Dialled: ips("192.0.2.1", "192.0.2.2", "192.0.2.2")},
	})
	require.NoError(t, err)
	require.Regexp(t, `^.*same address.*addr=192.0.2.1 hosts="\[a b\]"\n$`, s.logged())
}

// Connections that were under way during the first query are found only by the second.
func TestRecallNeedsASecondAnswer(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		require.True(t, n.failover.holding, "a new node knows no connections")
		r, now, gap := n.failover.recaller, time.Now(), joinPeriods*n.cfg.Period
		for after, want := range map[time.Duration]bool{0: false, gap - 1: false, gap: true} {
			r.of["b"] = query{answered: now.Add(after)}
			require.Equal(t, want, r.complete(roster{n.board.Members(now), now}), after)
		}
	})
}

// A host that comes back may take over a dead one's address too briefly for its reports to show it. If its
// announcement was the last, the address used to lead nowhere. TestSurvival found that (seed 20263129096).
func TestAddressesAreAnnouncedAgainAfterAPeerReturns(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		answeringPeer(t, n)
		link, b, back := new(neighbours), n.peers["b"], time.Now()
		n.host.system = systemOf(link)
		var announced []bool
		for range joinPeriods + 2 {
			link.announced, b.Steady = nil, time.Since(back)
			n.failover.reclaim(t.Context(), roster{[]loadinfo.Member{b}, time.Now()}, false)
			announced = append(announced, link.announced != nil)
			<-time.After(n.cfg.Period)
		}
		require.Equal(t, []bool{true, false, true, false}, announced)
	})
}
