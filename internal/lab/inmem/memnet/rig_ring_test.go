package memnet

import (
	"context"
	"io"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/inmem"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/load/resolve"
	"github.com/carom-dpr/carom/internal/node/access"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// testNodePeriod is short enough for a host to be declared dead after 12 seconds.
const testNodePeriod = 200 * time.Millisecond

// A testNode is a host of a ring, and its node.
type testNode struct {
	*inmem.Host
	node *node.Node
	cfg  node.Config
}

// knows reports whether the other host is known to be up.
func (h *testNode) knows(other string) bool {
	return member(h.node, other).State == reports.Up && statusOf(h.node).State == reports.Up
}

// serveName runs a server that sends its host's name, and then echoes the client's data.
func serveName(t *testing.T, h *inmem.Host, name string) {
	ln, err := h.ListenTCP(80)
	require.NoError(t, err)
	go func() {
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			go func() {
				defer conn.Close()
				io.WriteString(conn, name)
				io.Copy(conn, conn)
			}()
		}
	}()
}

// statusOf returns all that a node knows.
func statusOf(n *node.Node) status.Status { return access.Inspector(n).Status() }

// member returns what a node knows of a host.
func member(n *node.Node, id string) reports.Member {
	for _, m := range statusOf(n).Members {
		if m.ID == id {
			return m
		}
	}
	return reports.Member{}
}

// A ring is two or three hosts and a client. Each host has a fixed peer to which it redirects, or none.
// Unlike a testbed's machines, its hosts have no kernel that steers their packets or outlives their routers.
type ring struct {
	t       *testing.T
	a, b, c *testNode // c is nil in a pair
	client  *inmem.Host
	network *inmem.Cluster
}

// withPair runs a test in virtual time, so that no report is late on a busy machine. a redirects to b, and b to nobody.
func withPair(t *testing.T, test func(*testing.T, *ring)) {
	synctest.Test(t, func(t *testing.T) { test(t, newRing(t, dprtest.SendTo("b"), policies.Stay{})) })
}

// withTrio is withPair for three hosts. a redirects to b, b to c, and c to a.
func withTrio(t *testing.T, test func(*testing.T, *ring)) {
	synctest.Test(t, func(t *testing.T) {
		test(t, newRing(t, dprtest.SendTo("b"), dprtest.SendTo("c"), dprtest.SendTo("a")))
	})
}

// newRing starts a host for each policy, and returns when all know each other.
func newRing(t *testing.T, policyOf ...lb.Policy) *ring {
	return newRingWith(t, func(*node.Config) {}, policyOf...)
}

// newRingWith is newRing, with a change to the configuration with which each host starts.
func newRingWith(t *testing.T, configure func(*node.Config), policyOf ...lb.Policy) *ring {
	p, hosts := startRing(t, len(policyOf), configure)
	for _, h := range hosts {
		for _, other := range hosts {
			p.await("all are up", func() bool { return h.knows(other.cfg.ID) })
		}
	}
	for i, h := range hosts {
		h.cfg.Services[0].Policy = policyOf[i]
		p.reconfigure(h)
	}
	return p
}

// startRing starts hosts that list each other, and does not wait for them.
func startRing(t *testing.T, size int, configure func(*node.Config)) (*ring, []*testNode) {
	p := &ring{t: t, network: inmem.New(cable)}
	t.Cleanup(func() { require.NoError(t, p.network.Close()) })
	p.client = p.addHost("client", ringAddr(100))
	var all [3]*testNode
	for i := range size {
		all[i] = p.startNode(i, size, configure)
	}
	p.a = all[0]
	p.b = all[1]
	p.c = all[2]
	return p, all[:size]
}

// ringAddr returns the address of the host with a number, from 0.
func ringAddr(number int) netip.Addr { return netip.AddrFrom4([4]byte{198, 18, 0, byte(number + 1)}) }

func (p *ring) addHost(name string, addr netip.Addr) *inmem.Host {
	h, err := p.network.AddHost(name, netip.PrefixFrom(addr, 16), nil)
	require.NoError(p.t, err)
	return h
}

// startNode starts one numbered host of a cluster of the given size.
func (p *ring) startNode(number, size int, configure func(*node.Config)) *testNode {
	name := string(rune('a' + number))
	cfg := node.Config{
		ID:       name,
		Addr:     ringAddr(number),
		Services: []node.Service{{Name: "web", Port: 80}},
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Period:   testNodePeriod,
		MaxFlows: 4096,
		Logger:   logtest.New(p.t, name).Logger(),
	}
	for peer := range size {
		cfg.Peers = append(cfg.Peers, ringAddr(peer).String())
	}
	configure(&cfg)
	h := &testNode{Host: p.addHost(name, cfg.Addr), cfg: cfg}
	serveName(p.t, h.Host, name)
	socket, err := h.ListenUDP(80)
	require.NoError(p.t, err)
	go dprtest.ReplyWith(socket, "reply")
	h.node, err = access.Start(holdingMachine{h.Machine()}, cfg)
	require.NoError(p.t, err)
	p.network.Go(keep(h.node))
	return h
}

// A holdingMachine hides that its datapath is only an engine, since a router with such a datapath takes nobody over.
type holdingMachine struct{ platform.Machine }

func (m holdingMachine) OpenParts(sp *spec.Spec, names *resolve.Cache) (platform.Parts, error) {
	parts, err := m.Machine.OpenParts(sp, names)
	parts.Datapath = struct{ datapath.Datapath }{parts.Datapath}
	return parts, err
}

func (p *ring) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return p.client.DialTCP(ctx, to)
}

func (p *ring) await(what string, condition func() bool) {
	p.t.Helper()
	require.Eventually(p.t, condition, time.Minute, testNodePeriod/10, what)
}

func (p *ring) reconfigure(c *testNode) {
	p.t.Helper()
	require.NoError(p.t, c.node.Reconfigure(c.cfg))
}

// connection is an open connection and its serving host.
type connection struct {
	net.Conn
	t      *testing.T
	served string
}

func (p *ring) connect(to *testNode) *connection {
	p.t.Helper()
	conn, err := p.dial(p.t.Context(), netip.AddrPortFrom(to.cfg.Addr, 80))
	require.NoError(p.t, err)
	p.t.Cleanup(func() { conn.Close() })
	name := make([]byte, 1)
	require.NoError(p.t, conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = io.ReadFull(conn, name)
	require.NoError(p.t, err)
	return &connection{conn, p.t, string(name)}
}

// whoServes dials a once, and returns the name of the serving host.
func (p *ring) whoServes() string {
	c := p.connect(p.a)
	c.Close()
	return c.served
}

// redirected dials a until b serves the connection.
func (p *ring) redirected() (c *connection) {
	p.t.Helper()
	p.await("served by b", func() bool {
		c = p.connect(p.a)
		if c.served != "b" {
			c.Close()
		}
		return c.served == "b"
	})
	return c
}

func (c *connection) requireEcho() {
	c.t.Helper()
	_, err := io.WriteString(c, "hello")
	require.NoError(c.t, err)
	got := make([]byte, 5)
	_, err = io.ReadFull(c, got)
	require.NoError(c.t, err)
	require.Equal(c.t, "hello", string(got))
}
