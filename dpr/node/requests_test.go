package node

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// A line is a listener in memory, whose callers all have the address of "a".
type line struct {
	net.Listener
	calls  chan net.Conn
	closed chan struct{}
}

type callFromA struct{ net.Conn }

func (callFromA) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IP{192, 0, 2, 1}} }

func (l line) Close() error { close(l.closed); return nil }

func (l line) Accept() (net.Conn, error) {
	select {
	case c := <-l.calls:
		return callFromA{c}, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l line) dial(context.Context, netip.AddrPort) (net.Conn, error) {
	here, there := net.Pipe()
	l.calls <- there
	return here, nil
}

// A serving kernel lists connections, but says that they are gone.
type serving struct {
	stub
	flows   []tracking.Carried
	queries int
	asked   []tracking.Question
}

func (s *serving) Served(_, _ []netip.Addr) ([]tracking.Carried, error) {
	s.queries++
	return s.flows, s.err
}

func (s *serving) Lives(flows []tracking.Question, lives []tracking.Life) error {
	s.asked, lives[0] = flows, tracking.Gone
	return s.err
}

// answeringPeer returns a node "b" whose control channel answers a.
func answeringPeer(t *testing.T, a *Node) (*Node, *serving) {
	s, cfg, l := new(serving), smallConfig(), line{calls: make(chan net.Conn, 8), closed: make(chan struct{})}
	cfg.ID, cfg.Addr = "b", missing
	b := s.nodeWith(t, cfg)
	b.host.system, b.confirmer.kernel, b.host.Listener, a.host.Dial = systemOf(s), s, l, l.dial
	own, _ := a.board.Report(time.Now())
	require.NoError(t, b.board.ReceiveProven(own, time.Now()))
	b.refresh(time.Now())
	for _, n := range []*Node{a, b} {
		var err error
		n.channel, err = n.newChannel()
		require.NoError(t, err)
	}
	runUntilEnd(t, b.channel.Run)
	return b, s
}

func TestRequestsReachThePeer(t *testing.T) {
	withPeer(t, func(t *testing.T, a *Node, _ *stub) {
		b, kernel := answeringPeer(t, a)
		m, flow := a.board.Member("b", time.Now()), handToPeer(a, "203.0.113.1:1")
		require.ErrorContains(t, a.ask(t.Context(), &m, askLives, "nonsense", nil), "not understood")
		kernel.err = io.ErrNoProgress
		require.ErrorContains(t, a.confirmer.ask(t.Context(), &m, askServed, nil, nil), kernel.err.Error())
		_, suspect := a.failover.recaller.suspects.Load("b")
		require.True(t, suspect)
		kernel.err = nil

		runUntilEnd(t, a.confirmer.run)
		for range 100 {
			a.engine.Tick(<-time.After(time.Second))
		}
		synctest.Wait()
		require.Equal(t, []tracking.Question{{Client: flow.Client, Dialled: flow.Dialled}}, kernel.asked)
		require.Empty(t, slices.Collect(a.engine.Flows(time.Now())), "the peer said that it is gone")
		require.Empty(t, a.confirmer.asking)

		require.NoError(t, a.ask(t.Context(), &m, askLeave, nil, nil))
		require.True(t, b.signs.left("a"))
	})
}

func TestTakeoversAreAskedAbout(t *testing.T) {
	withPeer(t, func(t *testing.T, a *Node, _ *stub) {
		b, _ := answeringPeer(t, a)
		require.NoError(t, b.board.ReceiveProven(loadinfo.Report{ID: "c", Boot: 1, Node: addrPorts("192.0.2.3:6080")[0]}, time.Now()))
		b.failover.set("c", new(takeover))
		learns := func(change func(*loadinfo.Member)) []string {
			var asking sync.WaitGroup
			m := a.board.Member("b", time.Now())
			m.Takeovers = []loadinfo.HostID{loadinfo.HashHost("c")}
			change(&m)
			a.learn(t.Context(), &asking, []loadinfo.Member{m})
			asking.Wait()
			return a.Status().Missing
		}
		require.Empty(t, learns(func(m *loadinfo.Member) { m.Local = true }))
		require.Empty(t, learns(func(m *loadinfo.Member) { m.Node = netip.AddrPort{} }))
		require.Empty(t, learns(func(m *loadinfo.Member) { m.Age = time.Hour }))
		require.Empty(t, learns(func(*loadinfo.Member) { a.learning.Store([2]string{"b", askTaken}, true) }))
		require.Equal(t, []string{"c"}, learns(func(*loadinfo.Member) { a.learning.Clear() }))
	})
}

func TestWhoIsQueried(t *testing.T) {
	withPeer(t, func(t *testing.T, a *Node, s *stub) {
		_, kernel := answeringPeer(t, a)
		r, now, at := a.failover.recaller, time.Now(), a.peers["b"].Node
		steady, ago := loadinfo.Member{Node: at, Steady: time.Hour}, now.Add(-time.Minute)
		fresh := query{answered: now}
		for name, tt := range map[string]struct {
			member                   loadinfo.Member
			was, is                  query
			doubt                    time.Time
			suspect, fails, returned bool
			log                      string
		}{
			"new":                {member: loadinfo.Member{Node: at}, is: fresh, returned: true},
			"new and failing":    {member: steady, fails: true, is: query{failing: now}},
			"known":              {member: steady, was: query{answered: ago}, is: query{answered: ago}},
			"suspect":            {member: steady, was: query{answered: ago}, suspect: true, is: fresh},
			"in doubt":           {member: steady, was: query{answered: ago}, doubt: now, is: fresh},
			"second query":       {member: steady, was: query{answered: ago}, doubt: ago, is: fresh},
			"too early for that": {member: steady, was: query{answered: now.Add(-1)}, doubt: now.Add(-1), is: query{answered: now.Add(-1)}},
			"failed before":      {member: steady, was: query{ago, ago, false}, is: fresh},
			"fails again":        {member: steady, was: query{ago, now, false}, fails: true, is: query{ago, now, false}},
			"fails for long":     {member: steady, was: query{ago, ago, false}, fails: true, is: query{ago, ago, true}, log: ".*open its TCP port.*\n"},
			"stays mute":         {member: steady, was: query{ago, ago, true}, fails: true, is: query{ago, ago, true}},
			"was mute":           {member: steady, was: query{answered: ago, mute: true}, is: fresh, log: ".*queries again.*\n"},
			"late":               {member: loadinfo.Member{Node: at, Age: time.Hour}, was: query{failing: ago, mute: true}, is: query{mute: true}},
			"this host":          {member: loadinfo.Member{Node: at, Local: true}},
			"no address":         {},
		} {
			tt.member.ID, r.of["b"], r.doubt, r.returned, kernel.err = "b", tt.was, tt.doubt, false, map[bool]error{true: io.EOF}[tt.fails]
			if tt.suspect {
				r.suspect("b")
			}
			r.recall(t.Context(), roster{[]loadinfo.Member{tt.member, {ID: "no router"}}, now}, nil)
			require.Equal(t, tt.is, r.of["b"], name)
			require.Equal(t, tt.returned, r.returned, name)
			require.Equal(t, tt.is.mute, len(r.muteHosts()) == 1, name)
			require.Regexp(t, "^"+tt.log+"$", s.logged(), name)
		}
		require.True(t, a.signs.alive("b"), "an answer is a sign of life")

		b := a.board.Member("b", now)
		kernel.err = nil
		require.NoError(t, a.engine.SetPeers(nil))
		require.True(t, r.ask(t.Context(), &b, nil))
		kernel.flows = []tracking.Carried{{Dialled: netip.AddrPortFrom(missing, 1)}}
		require.False(t, r.ask(t.Context(), &b, []netip.Addr{missing}), "the engine cannot take the flows of a peer that it does not know")
		require.NoError(t, a.engine.SetPeers([]dpr.Peer{{Name: "b"}}))
		require.True(t, r.ask(t.Context(), &b, []netip.Addr{missing}))

		losePeer(a)
		r.of["b"] = query{mute: true}
		r.recall(t.Context(), roster{a.board.Members(time.Now()), time.Now()}, nil)
		require.Empty(t, r.muteHosts(), "it is missing, so no firewall is to blame")
	})
}

// One goroutine asks a late peer, until it reports again.
func TestLatePeerIsAsked(t *testing.T) {
	for _, err := range []error{nil, syscall.ECONNREFUSED, os.ErrDeadlineExceeded} {
		withPeer(t, func(t *testing.T, n *Node, _ *stub) {
			var asking sync.WaitGroup
			var dials atomic.Int32
			conn, _ := net.Pipe()
			n.host.Dial = func(context.Context, netip.AddrPort) (net.Conn, error) { dials.Add(1); return conn, err }
			n.signs.started("b", true)
			for range 4 { // at 0 and 0.6 s it is not late yet
				n.inquire(t.Context(), &asking, n.board.Members(time.Now()), time.Now())
				<-time.After(600 * time.Millisecond)
			}
			synctest.Wait()
			require.EqualValues(t, 5, dials.Load())
			require.Equal(t, err == os.ErrDeadlineExceeded, n.signs.missing("b"))
			require.Equal(t, err != os.ErrDeadlineExceeded, n.signs.justAnswered("b", n.cfg.Period))
			require.Equal(t, err != syscall.ECONNREFUSED, n.signs.of["b"].ended.IsZero())
			require.Equal(t, err == nil, conn.SetDeadline(time.Time{}) != nil, "the connection is closed")
			require.NoError(t, n.board.ReceiveProven(loadinfo.Report{ID: "b", Boot: 1, Seq: 2, Node: n.peers["b"].Node}, time.Now()))
			asking.Wait()
			require.True(t, n.signs.alive("b"))
			require.True(t, n.signs.begin("b"))
			later := time.Now().Add(time.Hour)
			n.inquire(t.Context(), &asking, nil, later)
			require.Equal(t, later, n.signs.since, "this process was suspended")
			require.False(t, n.late(&loadinfo.Member{Age: time.Hour}), "it cannot be asked")
		})
	}
}

func TestWhichConnectionsAreListed(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		cfg, at := n.cfg, addrPorts("203.0.113.1:9", "192.0.2.1:80", "192.0.2.1:53")
		cfg.Services = []Service{{Name: "web", Port: 80}, {Name: "dns", Proto: dpr.UDP, Port: 53}}
		require.NoError(t, n.Reconfigure(cfg))
		kernel := &serving{flows: []tracking.Carried{{Proto: dpr.TCP, Dialled: at[1]}, {Proto: dpr.TCP, Dialled: at[2]}}}
		n.host.system = systemOf(kernel)
		n.failover.recaller.enter("b", []servedFlows{{servedAt{dpr.TCP, at[1], dpr.Closing}, at[:1]}, {servedAt{dpr.UDP, at[2], dpr.UDPFlow}, at[:1]}}, ips("192.0.2.1"))
		all, err := n.Connections()
		require.NoError(t, err)
		list := func(most int) (got []string) {
			for f := range all {
				if got = append(got, f.Service+" "+f.Peer); len(got) == most {
					break
				}
			}
			return got
		}
		require.ElementsMatch(t, []string{"web ", "web b", "dns b"}, list(9))
		require.Len(t, append(list(1), list(2)...), 3)
		require.NoError(t, n.engine.SetPeers(nil))
		require.Len(t, list(9), 3, "flows whose peer is gone are listed, too")
		kernel.err = io.EOF
		_, err = n.Connections()
		require.ErrorIs(t, err, io.EOF)
	})
}
