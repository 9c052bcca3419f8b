package node

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/loadinfo"
)

// A multihomed kernel has a /24 around each IPv4 address, and no network around IPv6 addresses.
type multihomed struct {
	serving
	absent []netip.Addr
}

func (k *multihomed) Lost(addrs []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return !slices.Contains(k.absent, a) })
}

func (*multihomed) Network(a netip.Addr) (p netip.Prefix) {
	if a.Is4() {
		p, _ = a.Prefix(24)
	}
	return p
}

// configure makes k the kernel of a node, whose service gets the addresses.
func (k *multihomed) configure(t *testing.T, n *Node, addrs ...string) *multihomed {
	cfg := n.cfg
	n.host.Kernel, cfg.Services = k, []Service{{Name: "web", Port: 80, Addrs: ips(addrs...)}}
	require.NoError(t, n.Reconfigure(cfg))
	n.failover.own.check(time.Now())
	return k
}

// remove takes addresses away, and returns the time at which the node has found them dead.
func (k *multihomed) remove(n *Node, addrs ...string) time.Time {
	later := time.Now().Add((deadPeriods + 1) * n.cfg.Period)
	k.absent = append(k.absent, ips(addrs...)...)
	n.failover.own.check(later)
	return later
}

// flowsTo returns an established connection to each address, which the peer serves.
func flowsTo(peer dpr.PeerID, addrs ...string) (flows []dpr.Carried) {
	for _, a := range ips(addrs...) {
		flows = append(flows, dpr.Carried{
			Proto: dpr.TCP, Client: addrPorts("203.0.113.1:1")[0], Dialled: netip.AddrPortFrom(a, 80), State: dpr.Established, Peer: peer,
		})
	}
	return flows
}

func TestWhenAHostHasLeftANetwork(t *testing.T) {
	for name, tt := range map[string]struct {
		never, removed []string
		left           bool
	}{
		"one of two addresses":      {nil, []string{"198.18.0.1"}, false},
		"both":                      {nil, []string{"198.18.0.1", "198.18.0.2"}, true},
		"the other was never there": {[]string{"198.18.0.1"}, []string{"198.18.0.2"}, true},
		"none was ever there":       {[]string{"198.18.0.1", "198.18.0.2"}, nil, false},
		"the node address remains":  {nil, []string{"192.0.2.7"}, false},
		"it had no network":         {nil, []string{"2001:db8::1"}, false},
	} {
		n, k := new(stub).node(t), &multihomed{absent: ips(tt.never...)}
		k.configure(t, n, "198.18.0.1", "198.18.0.2", "192.0.2.7", "2001:db8::1").remove(n, tt.removed...)
		check := n.failover.own.onNetwork(&n.current.Load().Services[0], context.Context.Err)
		require.Equal(t, tt.left, check(t.Context()) != nil, name)
	}
}

func TestAddressesThatWereNeverThere(t *testing.T) {
	n, k := new(stub).node(t), &multihomed{absent: ips("192.0.2.7", "2001:db8::1")}
	k.configure(t, n, "192.0.2.7", "2001:db8::1")
	require.Equal(t, k.absent[1:], n.Status().Members[0].Dialled, "no neighbour can take over this one")
	require.Equal(t, k.absent, n.Status().Lost)
	require.Empty(t, n.failover.own.reset(t.Context(), k.remove(n)))
	require.Zero(t, k.queries, "listing all connections takes long")
	require.NoError(t, n.Reconfigure(n.cfg))
	require.Empty(t, n.Status().Lost)
}

func TestAddressDoesNotDieUnlessTheKernelKnows(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		k := new(multihomed).configure(t, n, "192.0.2.7")
		n.host.Kernel = &linkRecorder{failing: "divert", neighbours: neighbours{lost: ips("192.0.2.7")}}
		require.Empty(t, n.failover.own.reset(t.Context(), k.remove(n)))
		require.Regexp(t, `not reset yet.*divert failed"\n$`, s.logged())
	})
}

func TestWhichConnectionsAreGivenUp(t *testing.T) {
	withPeer(t, func(t *testing.T, a *Node, _ *stub) {
		b, _ := answeringPeer(t, a)
		k := new(multihomed).configure(t, a, "192.0.2.7", "198.18.0.1", "198.18.0.3")
		handed := &flowList{flows: flowsTo(b.engine.PeerID("a"), "198.18.0.2", "192.0.2.2", "198.18.0.3")}
		b.host.offload, k.flows = handed, handed.flows[:2]
		require.True(t, a.engine.Enter(&flowsTo(a.engine.PeerID("b"), "198.18.0.3")[0], time.Now()))
		k.remove(a, "192.0.2.7", "198.18.0.1")
		later := k.remove(a, "198.18.0.3") // this one has only just gone
		require.Equal(t, k.absent[:2], a.failover.own.reset(t.Context(), later))
		require.Equal(t, handed.flows[:1], handed.forgotten, "those that this host serves on a network that it has left")
		require.Empty(t, k.aborted)
	})
}

func TestOnlyPeersThatReportAreAskedToReset(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		now, at := <-time.After(2*time.Second), addrPorts("192.0.2.3:6080")[0] // "b" is late
		require.NoError(t, n.board.ReceiveProven(loadinfo.Report{ID: "c", Boot: 1, Node: at}, now))
		require.NoError(t, n.board.ReceiveProven(loadinfo.Report{ID: "no router", Boot: 1}, now))
		asked := make(chan netip.AddrPort, 4)
		n.host.Dial = func(_ context.Context, to netip.AddrPort) (net.Conn, error) { asked <- to; return nil, net.ErrClosed }
		n.channel, _ = n.newChannel()
		n.failover.own.giveUp(t.Context(), make(question, 1))
		require.Len(t, asked, 1)
		require.Equal(t, at, <-asked)
	})
}

func TestHostPartsFromPeersWithoutItsNodeAddress(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, _ *stub) {
		k := new(multihomed).configure(t, n, "192.0.2.1", "198.18.0.1")
		list := &flowList{flows: append(flowsTo(n.engine.PeerID("b"), "198.18.0.1", "192.0.2.1"), flowsTo(0, "198.18.0.1")...)}
		n.host.offload = list
		require.Empty(t, n.failover.own.reset(t.Context(), k.remove(n, "192.0.2.1")), "a peer answers there")
		require.Equal(t, list.flows[:1], list.forgotten)
		require.Equal(t, ips("192.0.2.2"), k.aborted)
	})
}

func TestResetsAtADeadAddressAreBounded(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		k := new(multihomed).configure(t, n, "198.18.0.1")
		k.flows = slices.Repeat(flowsTo(0, "198.18.0.2"), maxProvoked+1)
		copy(k.flows[maxProvoked-1:], flowsTo(0, "198.18.0.1", "198.18.0.1"))
		<-time.After(time.Second) // "b" is late, and so is not asked
		n.failover.own.reset(t.Context(), k.remove(n, "198.18.0.1"))
		require.Len(t, s.sent, 2, "one client is provoked")
	})
}

// writesTo is a device whose packets go to a stub.
type writesTo struct {
	dpr.Device
	stub *stub
}

func (w writesTo) Write(p []dpr.Packet) (int, error) { return w.stub.Write(p) }

func TestWhichPacketsADeadAddressRefuses(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		k, at := new(multihomed).configure(t, n, "192.0.2.7", "192.0.2.8"), addrPorts("203.0.113.1:1", "192.0.2.7:80", "192.0.2.8:80")
		refused := func(b []byte) bool { return n.failover.own.refused(&dpr.Packet{Buf: b, Len: len(b)}) }
		reset := dprtest.Options{Flags: dprtest.RST | dprtest.ACK}
		segment, malformed := dprtest.TCP(at[0], at[1], reset), dprtest.TCP(at[0], at[1], reset)
		malformed[32] = 0 // the length of the TCP header
		k.remove(n, "192.0.2.7")
		k.remove(n, "192.0.2.8")
		require.True(t, refused(segment))
		require.Empty(t, s.sent, "a reset gets no answer")
		require.False(t, refused(malformed))
		require.False(t, refused(dprtest.UDP(at[0], at[1], dprtest.Options{})))
		require.False(t, refused(dprtest.TCP(at[0], at[2], reset)), "this address has only just gone")
		n.host.Device = writesTo{stub: s}
		require.True(t, refused(dprtest.TCP(at[0], at[1], dprtest.Options{Flags: dprtest.FIN | dprtest.ACK})))
		require.Len(t, s.sent, 2, "both ends are reset")
		k.remove(n, "192.0.2.1")
		require.False(t, refused(segment), "a peer takes over")
	})
}
