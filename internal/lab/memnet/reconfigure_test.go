package memnet

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/dprtest/netstack"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// sendTo is a policy that sends every connection to the named host, as long as it is eligible.
type sendTo string

func (p sendTo) Build(s *lb.Snapshot) lb.Picker {
	for i := range s.Hosts {
		if h := &s.Hosts[i]; h.ID == string(p) && h.Eligible() && !s.Hosts[i].IsLocal() {
			return always(lb.Choice{Action: lb.Redirect, Host: i})
		}
	}
	return always{}
}

type always lb.Choice

func (a always) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice(a) }

// testNodePeriod is short enough for a host to be declared dead after 12 seconds.
const testNodePeriod = 200 * time.Millisecond

// A memoryHost is a stack and its node.
type memoryHost struct {
	stack *netstack.Host
	node  *node.Node
}

func (h *memoryHost) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	return h.stack.Dial(ctx, netip.AddrPort{}, to)
}

// knows reports whether the other host is known to be up.
func (h *memoryHost) knows(other string) bool {
	for _, m := range h.node.Control().Status().Members {
		if m.ID == other && m.State == reports.Up {
			return h.node.Control().Status().State == reports.Up
		}
	}
	return false
}

// A testNode is an in-memory node with two addresses. Its host captures the services last passed to
// Apply.
type testNode struct {
	datapath.EngineOnly
	network.NopStack
	*memoryHost
	cfg   node.Config
	addrs [2]netip.Addr

	mu     sync.Mutex
	served []dpr.Service
	refuse error // returned by the next change of services
}

// newTestNode creates one numbered host of a cluster of the given size.
func newTestNode(t *testing.T, network *dprtest.Network, name string, number, hosts byte) *testNode {
	t.Helper()
	c := &testNode{addrs: [2]netip.Addr{{}, netip.AddrFrom4([4]byte{198, 18, 2, number})}}
	c.addrs[0] = netip.AddrFrom4([4]byte{198, 18, 0, number})
	stack := newBubbleStack(network, name, c.addrs[0], c.captures)
	tunnel, err := stack.ListenPacket(netip.AddrPortFrom(c.addrs[0], gue.Port))
	require.NoError(t, err)
	conn, err := stack.ListenPacket(netip.AddrPortFrom(c.addrs[0], 6082))
	require.NoError(t, err)
	c.cfg = node.Config{
		ID:       name,
		Addr:     c.addrs[0],
		Services: []node.Service{{Name: "web", Port: 80, MorePorts: []node.PortRange{{First: 81}}, Addrs: c.addrs[:1]}},
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Period:   testNodePeriod,
		MaxFlows: 4096,
		// Peers do not reach it at its second address.
		AliasPrefixes: []netip.Prefix{netip.MustParsePrefix("198.18.0.0/16")},
	}
	for n := range hosts {
		c.cfg.Peers = append(c.cfg.Peers, netip.AddrPortFrom(netip.AddrFrom4([4]byte{198, 18, 0, n + 1}), 6082).String())
	}
	c.memoryHost = &memoryHost{stack: stack}
	uplink, err := gue.Open(gue.Config{Addr: netip.AddrPortFrom(c.addrs[0], gue.Port), Conn: tunnel, Keys: c.cfg.Keys})
	require.NoError(t, err)
	ln, err := stack.Listen(gue.Port)
	require.NoError(t, err)
	n, err := startOn(c.cfg, platform.Parts{
		Device: stack.TUN(), Replies: stack.Sender(), Tunnel: uplink.WithControl(), Reports: conn, Listener: ln, Dial: c.dial,
		Datapath: c, Network: c,
	})
	require.NoError(t, err)
	c.node = n
	return c
}

// Abort implements datapath.Datapath.
func (c *testNode) Abort(lost []netip.Addr, _ datapath.Spare) (int, error) {
	flows, err := c.ServedFlows(lost, nil)
	return c.stack.Abort(func(own, remote netip.AddrPort) bool {
		return slices.ContainsFunc(flows, func(f dpr.FlowRecord) bool { return f.Inner == dpr.FlowKey{Client: remote, Frontend: own} })
	}), err
}

// Apply implements datapath.Datapath.
func (c *testNode) Apply(s datapath.State) (err error) {
	c.mu.Lock()
	if !reflect.DeepEqual(c.served, s.Services) {
		err, c.refuse = c.refuse, nil
	}
	c.served = s.Services // even a failed call has an effect
	c.mu.Unlock()
	return err
}

func (c *testNode) services() []dpr.Service {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.served
}

func (c *testNode) captures(pkt []byte, leaving bool) bool {
	return slices.ContainsFunc(c.services(), func(s dpr.Service) bool {
		return netstack.Ports(s.Proto, s.Port, max(s.Port, s.PortEnd))(pkt, leaving)
	})
}

// echo serves ports until the test ends. It sends the host's name, and then echoes the client's data.
func (c *testNode) echo(t *testing.T, ports ...uint16) {
	for _, port := range ports {
		ln, err := c.stack.Listen(port)
		require.NoError(t, err)
		t.Cleanup(func() { ln.Close() })
		go func() {
			for {
				conn, err := ln.Accept()
				if err != nil {
					return
				}
				go func() {
					defer conn.Close()
					if _, err := io.WriteString(conn, c.cfg.ID); err == nil {
						io.Copy(conn, conn)
					}
				}()
			}
		}()
	}
}

// member returns what a node knows of a host.
func member(n interface{ Control() node.Control }, id string) reports.Member {
	for _, m := range n.Control().Status().Members {
		if m.ID == id {
			return m
		}
	}
	return reports.Member{}
}

// pair is two hosts and a client. a redirects everything to b.
type pair struct {
	t       *testing.T
	a, b    *testNode
	dial    func(context.Context, netip.AddrPort) (net.Conn, error)
	network *dprtest.Network
}

// withPair runs a test in virtual time, so that no report is late on a busy machine.
func withPair(t *testing.T, test func(*testing.T, *pair)) {
	synctest.Test(t, func(t *testing.T) { test(t, newPair(t)) })
}

// newBubbleStack makes a TCP stack on the network, for a test in virtual time.
func newBubbleStack(network *dprtest.Network, name string, addr netip.Addr, capture netstack.Capture) *netstack.Host {
	wire, err := network.Join(cable, addr)
	must(err)
	stack, err := netstack.New(netstack.Config{
		Name: name, Addrs: []netip.Prefix{netip.PrefixFrom(addr, 16)}, Wire: wire, Capture: capture,
	})
	must(err)
	return stack
}

func newPair(t *testing.T) *pair {
	ctx, cancel := context.WithCancel(context.Background())
	network := dprtest.NewNetwork(1)
	p := &pair{t: t, network: network, a: newTestNode(t, network, "a", 1, 2), b: newTestNode(t, network, "b", 2, 2)}
	client := newBubbleStack(network, "client", netip.MustParseAddr("198.18.0.101"), nil)
	var running sync.WaitGroup
	for _, run := range []func(context.Context) error{
		p.a.stack.Run, p.b.stack.Run, client.Run,
	} {
		running.Go(func() {
			if err := run(ctx); err != nil {
				t.Error(err)
			}
		})
	}
	t.Cleanup(func() { cancel(); running.Wait(); network.Close() })
	closeFirst(t, p.a.node)
	closeFirst(t, p.b.node)
	p.a.echo(t, 80, 81, 82, 443)
	p.b.echo(t, 80, 81, 82, 443)
	p.dial = func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		return client.Dial(ctx, netip.AddrPort{}, to)
	}
	p.await("both are up", func() bool { return p.a.knows("b") && p.b.knows("a") })
	p.a.cfg.Services[0].Policy, p.b.cfg.Services[0].Policy = sendTo("b"), policies.Stay{}
	p.reconfigure(p.a)
	p.reconfigure(p.b)
	return p
}

func (p *pair) await(what string, condition func() bool) {
	p.t.Helper()
	require.Eventually(p.t, condition, time.Minute, testNodePeriod/10, what)
}

func (p *pair) reconfigure(c *testNode) {
	p.t.Helper()
	require.NoError(p.t, c.node.Reconfigure(c.cfg))
}

// connection is an open connection and its serving host.
type connection struct {
	net.Conn
	t      *testing.T
	served string
}

func (p *pair) connect(to netip.Addr, port uint16) *connection {
	p.t.Helper()
	conn, err := p.dial(p.t.Context(), netip.AddrPortFrom(to, port))
	require.NoError(p.t, err)
	p.t.Cleanup(func() { conn.Close() })
	name := make([]byte, 1)
	require.NoError(p.t, conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = io.ReadFull(conn, name)
	require.NoError(p.t, err)
	return &connection{conn, p.t, string(name)}
}

// redirected dials a until b serves the connection.
func (p *pair) redirected(port uint16) (c *connection) {
	p.t.Helper()
	p.await("served by b", func() bool {
		c = p.connect(p.a.addrs[0], port)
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

// Each change is made on both hosts while a redirected connection is open. The connection survives, and
// removed endpoints are forgotten when it ends.
func TestReconfigureKeepsConnections(t *testing.T) {
	for name, tt := range map[string]struct {
		change  func(c *testNode)
		removed bool // port 80 is removed
	}{
		"port moves":          {func(c *testNode) { c.cfg.Services[0].SetPorts(node.PortRange{First: 443}) }, true},
		"range shrinks":       {func(c *testNode) { c.cfg.Services[0].SetPorts(node.PortRange{First: 81}) }, true},
		"range grows":         {func(c *testNode) { c.cfg.Services[0].SetPorts(node.PortRange{First: 80, Last: 82}) }, false},
		"addresses change":    {func(c *testNode) { c.cfg.Services[0].Addrs = c.addrs[1:] }, true},
		"addresses come":      {func(c *testNode) { c.cfg.Services[0].Addrs = c.addrs[:] }, false},
		"service goes":        {func(c *testNode) { c.cfg.Services = []node.Service{{Name: "other", Port: 443, Addrs: c.addrs[:1]}} }, true},
		"service comes":       {func(c *testNode) { c.cfg.Services = append(c.cfg.Services, node.Service{Name: "b", Port: 443}) }, false},
		"policy changes":      {func(c *testNode) { c.cfg.Services[0].Policy = policies.Stay{} }, false},
		"weight":              {func(c *testNode) { c.cfg.Weight = new(0) }, false},
		"weight of a service": {func(c *testNode) { c.cfg.Services[0].Weight = new(7) }, false},
		"timeouts":            {func(c *testNode) { c.cfg.Timeouts.Established = time.Hour }, false},
		"reports": {func(c *testNode) {
			c.cfg.Peers = []string{"198.18.0.2:6082", "198.18.0.1:6082"}
		}, false},
		"a key comes":   {func(c *testNode) { c.cfg.Keys = append(c.cfg.Keys, strings.Repeat("02", 16)) }, false},
		"alias allowed": {func(c *testNode) { c.cfg.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("198.18.0.0/16")} }, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withPair(t, func(t *testing.T, p *pair) {
				open := p.redirected(80)
				for _, c := range []*testNode{p.a, p.b} {
					tt.change(c)
					p.reconfigure(c)
					open.requireEcho()
				}
				former := func(c *testNode) bool {
					return slices.ContainsFunc(c.services(), func(s dpr.Service) bool { return s.Removed })
				}
				require.Equal(t, tt.removed, former(p.a) && former(p.b))
				if name == "weight" || name == "policy changes" || tt.removed {
					p.await("new connections stay", func() bool {
						c := p.connect(p.a.addrs[0], 80)
						c.Close()
						return c.served == "a"
					})
				} else {
					p.redirected(80)
				}
				open.requireEcho()
				require.NoError(t, open.Close())
				if tt.removed {
					p.await("a has forgotten", func() bool { return !former(p.a) })
				}
			})
		})
	}
}

func TestReconfigureRefuses(t *testing.T) {
	withPair(t, func(t *testing.T, p *pair) {
		open := p.redirected(80)
		was := p.a.services()
		key2 := strings.Repeat("02", 16)
		for want, change := range map[string]func(c *node.Config){
			"ID cannot change from a to z":                   func(c *node.Config) { c.ID = "z" },
			"Addr cannot change from 198.18.0.1":             func(c *node.Config) { c.Addr = netip.MustParseAddr("198.18.1.9") },
			"TunnelPort cannot change from 6080":             func(c *node.Config) { c.TunnelPort = 1 },
			"ReportPort cannot change":                       func(c *node.Config) { c.ReportPort = 1 },
			"Interface cannot change from  to x":             func(c *node.Config) { c.Interface = "x" },
			"Interfaces cannot change from [] to":            func(c *node.Config) { c.Interfaces = []string{"x"} },
			"Period cannot change from 200ms to":             func(c *node.Config) { c.Period = time.Second },
			"Pin cannot change from /sys/fs/bpf/carom to /x": func(c *node.Config) { c.Pin = "/x" },
			"MaxFlows cannot change from 4096 to 9":          func(c *node.Config) { c.MaxFlows = 9 },
			"Cluster cannot change":                          func(c *node.Config) { c.Cluster = "blue" },
			"Peers[0]":                                       func(c *node.Config) { c.Peers = []string{""} },
			"every cluster needs a key":                      func(c *node.Config) { c.Keys = nil },
			"another first key in one step":                  func(c *node.Config) { c.Keys = []string{key2} },
			"add the new key after the old one":              func(c *node.Config) { c.Keys = []string{key2, c.Keys[0]} },
			"fewer than 16":                                  func(c *node.Config) { c.Keys = append(c.Keys, "short") },
			"Timeouts.Closing is -1ns":                       func(c *node.Config) { c.Timeouts.Closing = -1 },
			"give it another name, or restart":               func(c *node.Config) { c.Services[0].Proto = dpr.UDP },
			`"www" would take tcp port 80 from "web", which still has`: func(c *node.Config) {
				c.Services[0].Name = "www"
			},
		} {
			cfg := p.a.cfg
			cfg.Services = slices.Clone(cfg.Services)
			cfg.Keys = slices.Clone(cfg.Keys)
			change(&cfg)
			require.ErrorContains(t, p.a.node.Reconfigure(cfg), want)
			require.Equal(t, was, p.a.services(), want)
			open.requireEcho()
			p.redirected(80)
		}
	})
}

// If the host fails halfway through, everything is rolled back.
func TestReconfigureIsAllOrNothing(t *testing.T) {
	withPair(t, func(t *testing.T, p *pair) {
		was := p.a.services()
		refused := errors.New("no room")
		p.a.mu.Lock()
		p.a.refuse = refused
		p.a.mu.Unlock()
		cfg := p.a.cfg
		cfg.Services = []node.Service{{Name: "other", Port: 443, Addrs: p.a.addrs[:1]}}
		require.ErrorIs(t, p.a.node.Reconfigure(cfg), refused)
		require.Equal(t, was, p.a.services())
		require.Contains(t, p.a.node.Control().Status().Services, "web")
		p.redirected(80)
		p.reconfigure(p.a)
	})
}

// Drain outlasts a change of the configuration; weights and keys reach their users.
func TestReconfigureTellsTheCluster(t *testing.T) {
	withPair(t, func(t *testing.T, p *pair) {
		p.b.node.Drain(node.StopServing)
		p.b.cfg.Weight, p.b.cfg.Services[0].Weight = new(5), new(7)
		p.reconfigure(p.b)
		require.Equal(t, reports.Draining, p.b.node.Control().Status().State)
		seen := func() reports.Member { return member(p.a.node, "b") }
		incarnation := seen().Incarnation
		p.await("a knows", func() bool {
			m := seen()
			return m.State == reports.Draining && m.Weight == 5 && m.Services[0].Weight == 7
		})
		require.Equal(t, incarnation, seen().Incarnation, "it is the same incarnation")
		p.b.node.Drain(0)
		first := p.a.cfg.Keys[0]
		for _, ids := range [][]uint8{{1, 2}, {2, 1}, {2}} {
			for _, c := range []*testNode{p.a, p.b} {
				c.cfg.Keys = nil
				for _, id := range ids {
					c.cfg.Keys = append(c.cfg.Keys, map[uint8]string{1: first, 2: strings.Repeat("02", 16)}[id])
				}
				p.reconfigure(c)
			}
			accepted := func(c *testNode) uint64 { return c.node.Control().Status().Reports.Accepted }
			ofA, ofB := accepted(p.a), accepted(p.b)
			p.await("they hear each other", func() bool { return accepted(p.a) > ofA+1 && accepted(p.b) > ofB+1 })
			p.redirected(80)
		}
		require.Zero(t, p.a.node.Control().Status().Reports.UnknownKey)
	})
}

// A host whose address is outside the prefixes is still a peer.
func TestAliasPrefixesChange(t *testing.T) {
	withPair(t, func(t *testing.T, p *pair) {
		p.b.cfg.AliasPrefixes = []netip.Prefix{netip.MustParsePrefix("203.0.113.0/24")}
		p.reconfigure(p.b)
		dropped := func() uint64 { return p.b.node.Control().Status().Engine.Drops["not-service"] }
		before := dropped()
		p.await("b does not accept a's address", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			conn, err := p.dial(ctx, netip.AddrPortFrom(p.a.addrs[0], 80))
			if err == nil { // it stayed: b's reports were late
				conn.Close()
			}
			return dropped() > before
		})
		p.b.cfg.AliasPrefixes = nil
		p.reconfigure(p.b)
		p.redirected(80)
	})
}
