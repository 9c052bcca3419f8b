package node

import (
	"context"
	"io"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/tracking"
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

// A serving kernel lists connections, and says the same about the first of any that it is asked about.
type serving struct {
	stub
	flows []enginectl.Flow
	life  tracking.SocketState
}

func (s *serving) ServedFlows(_, _ []netip.Addr) ([]enginectl.Flow, error) {
	return s.flows, s.err
}

func (s *serving) SocketStates(_ []dpr.FlowKey, lives []tracking.SocketState) error {
	lives[0] = s.life
	return s.err
}

// answeringPeer returns a node "b" whose control channel answers a.
func answeringPeer(t *testing.T, a *Node) (*Node, *serving) {
	s, cfg, l := new(serving), smallConfig(), line{calls: make(chan net.Conn, 8), closed: make(chan struct{})}
	cfg.ID, cfg.Addr = "b", missing
	b := s.nodeWith(t, cfg)
	b.host.system, b.confirmer.kernel, b.host.Listener, a.host.Dial = systemOf(s), s, l, l.dial
	own, _ := a.board.Report(time.Now())
	require.NoError(t, b.board.ReceiveVerified(own, time.Now()))
	b.Refresh()
	for _, n := range []*Node{a, b} {
		var err error
		n.channel, err = n.newChannel()
		require.NoError(t, err)
	}
	runUntilEnd(t, b.channel.Run)
	return b, s
}

func TestWhichConnectionsAreListed(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		cfg, at := n.cfg, addrPorts("203.0.113.1:9", "192.0.2.1:80", "192.0.2.1:53")
		cfg.Services = []Service{{Name: "web", Port: 80}, {Name: "dns", Proto: dpr.UDP, Port: 53}}
		require.NoError(t, n.Reconfigure(cfg))
		kernel := &serving{flows: []enginectl.Flow{{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Frontend: at[1]}}, {Proto: dpr.TCP, FlowKey: dpr.FlowKey{Frontend: at[2]}}}}
		n.host.system = systemOf(kernel)
		n.installFlows("b", []servedFlows{{servedAt{dpr.TCP, at[1], dpr.Closing}, at[:1]}, {servedAt{dpr.UDP, at[2], dpr.UDPFlow}, at[:1]}}, ips("192.0.2.1"))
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

// The last packet of a handshake may reach a host that has just got the address back, and holds it. The serving
// host then has only a half-open connection, which used to be reset when the hold ended.
func TestHandshakeThatStraddlesAMove(t *testing.T) {
	for life, found := range map[tracking.SocketState]int{tracking.Opening: 1, tracking.Gone: 0} {
		withPeer(t, func(t *testing.T, a *Node, s *stub) {
			_, kernel := answeringPeer(t, a)
			kernel.life, s.held = life, question{{Client: addrPorts("203.0.113.1:9")[0], Frontend: addrPorts("192.0.2.1:80")[0]}}
			l := &loop{Node: a, ctx: t.Context()}
			l.startRequests(nil)
			l.calls.Wait()
			flows := slices.Collect(a.engine.Flows(time.Now()))
			require.Len(t, flows, found)
			require.True(t, all(flows, func(f dpr.FlowInfo) bool { return f.Peer == "b" }))
		})
	}
}
