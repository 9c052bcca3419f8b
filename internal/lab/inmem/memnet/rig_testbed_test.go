package memnet

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/inmem/netstack"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A testbed is a network of machines and clients. It runs in a testing/synctest bubble.
type testbed struct {
	network  *dprtest.Network
	machines []*machine
	client   *netstack.Host
	clients  *dprtest.Endpoint
	log      timeline
	warnings io.Writer // fails the test for those that it does not expect
	running  sync.WaitGroup
	sessions []*session
	fault    atomic.Pointer[event] // the current network fault, or nil
	busy     atomic.Bool           // kernels fail to list their connections

	configure func(*machine, *node.Config) // changes the routers' configurations, unless it is nil
	isRouted  bool                         // addresses are floating: only routeTo moves them, and no announcement

	mu sync.Mutex // held while an address moves
}

// A timeline is a log of what happened, with timestamps.
type timeline struct {
	mu    sync.Mutex
	begin time.Time
	text  bytes.Buffer
	read  int // how much of it has been read
}

// Write implements io.Writer for the hosts' logs, whose timestamps are in the bubble's time.
func (l *timeline) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, rest, found := bytes.Cut(line, []byte(" level=")); found {
		line = rest
	}
	fmt.Fprintf(&l.text, "%8.3f %s", time.Since(l.begin).Seconds(), line)
	return len(line), nil
}

func (l *timeline) note(format string, args ...any) { fmt.Fprintf(l, format+"\n", args...) }

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func newTestbed(t *testing.T, hosts int) *testbed {
	c := &testbed{network: dprtest.NewNetwork(1), warnings: logtest.NewChecked(t, "all hosts")}
	c.log.begin = time.Now()
	c.network.SetFilter(c.passes)
	for i := range hosts {
		c.machines = append(c.machines, &machine{
			testbed: c, number: i, addr: netip.AddrFrom4([4]byte{198, 18, 0, byte(i + 1)}), frontend: netip.AddrFrom4([4]byte{198, 18, 1, byte(i + 1)}),
		})
	}
	c.clients, c.client = c.join("client", nil, clientAddr)
	must(c.clients.Add(clientAddr))
	return c
}

// clientAddr is the address of a testbed's clients.
var clientAddr = netip.MustParseAddr("198.18.2.1")

// cable describes each machine's link.
var cable = dprtest.Link{Delay: 50 * time.Microsecond}

// join adds a stack to the network, without an address.
func (c *testbed) join(name string, capture netstack.Capture, own ...netip.Addr) (*dprtest.Endpoint, *netstack.Host) {
	wire, err := c.network.Join(cable)
	must(err)
	cfg := netstack.Config{Name: name, Wire: wire, Capture: capture}
	for _, a := range own {
		cfg.Addrs = append(cfg.Addrs, netip.PrefixFrom(a, 16))
	}
	stack, err := netstack.New(cfg)
	must(err)
	return wire, stack
}

// run runs f with all machines up, and ends them.
func (c *testbed) run(f func()) {
	ctx, cancel := context.WithCancel(context.Background())
	c.running.Go(func() { must(c.client.Run(ctx)) })
	for _, m := range c.machines {
		m.boot()
	}
	for _, m := range c.machines {
		m.startRouter()
	}
	f()
	c.endSessions()
	for _, m := range c.machines {
		if m.bootCount.Load() > 0 {
			m.powerOff()
		}
	}
	cancel()
	c.running.Wait()
	c.network.Close()
}

func (c *testbed) logRouterError(m *machine, err error) {
	if err != nil && m.bootCount.Load() > 0 {
		c.log.note("router of %s: %v", m.name(), err)
	}
}

// routeTo routes an address to a machine. Unless the caller insists, a machine that has it keeps it.
func (c *testbed) routeTo(m *machine, a netip.Addr, insist bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, o := range c.machines {
		if o == m || o.endpoint.Load() == nil || !slices.Contains(o.endpoint.Load().Addrs(), a) {
			continue
		}
		if !insist {
			return
		}
		o.endpoint.Load().Remove(a)
	}
	_ = m.endpoint.Load().Add(a) // fails if the machine has died meanwhile
}

// OnLinkPrefix implements network.Stack.
func (m *machine) OnLinkPrefix(netip.Addr) netip.Prefix {
	return netip.MustParsePrefix("198.18.0.0/16")
}

// SetProxied implements network.Stack. Addresses that are no longer listed return to their owners.
func (m *machine) SetProxied(addrs []netip.Addr) error {
	m.mu.Lock()
	before := m.proxied
	m.proxied = slices.Clone(addrs)
	m.mu.Unlock()
	if m.isRouted {
		return nil
	}
	for _, a := range addrs {
		if !slices.Contains(before, a) && !m.isLinkDown(m) {
			m.routeTo(m, a, true)
		}
	}
	for _, a := range before {
		owner := m.machines[a.As4()[3]-1]
		if !slices.Contains(addrs, a) && slices.Contains(m.endpoint.Load().Addrs(), a) {
			m.endpoint.Load().Remove(a)
			if owner.bootCount.Load() > 0 {
				m.routeTo(owner, a, false)
			}
		}
	}
	return nil
}

// Announce implements network.Stack.
func (m *machine) Announce(addrs []netip.Addr) error {
	for _, a := range addrs {
		if !m.isLinkDown(m) && !m.isRouted {
			m.routeTo(m, a, true)
		}
	}
	return nil
}

// IsIsolated implements network.Stack. A router that hangs does not ping.
func (m *machine) IsIsolated(context.Context) bool {
	return m.isLinkDown(m) || m.runningRouter() == nil
}

// isLinkDown reports whether a machine's link is down.
func (c *testbed) isLinkDown(m *machine) bool {
	e := c.fault.Load()
	return e != nil && e.Kind == linkLost && e.Host == m.number
}

// passes is the network's filter.
func (c *testbed) passes(from, to *dprtest.Endpoint, pkt []byte) bool {
	a, b := c.numberOf(from), c.numberOf(to)
	if b < 0 && isRST(pkt) {
		flow, _ := tcpFlow(pkt)
		c.log.note("%s resets %v, which dialled %v", c.machines[a].name(), flow[1], flow[0])
	}
	e := c.fault.Load()
	return e == nil || !e.drops(a, b, pkt)
}

// isRST reports whether a packet is a reset.
func isRST(pkt []byte) bool {
	var h header.Packet
	return h.Parse(pkt) == header.OK && h.Proto == header.ProtoTCP && h.TCPFlags&header.RST != 0
}

// numberOf returns the machine's number, -1 for the clients.
func (c *testbed) numberOf(e *dprtest.Endpoint) int {
	return slices.IndexFunc(c.machines, func(m *machine) bool { return m.endpoint.Load() == e })
}

// A session is a client connection that receives data every second.
type session struct {
	*testbed
	entry     *machine
	entryBoot int32 // its boot count then
	kind      byte  // 'e': the client sends, 's': it only reads
	stop      context.CancelFunc
	ended     chan struct{}

	mu         sync.Mutex
	by         *machine // the serving host, nil until the connection is open
	serverBoot int32    // by's boot count
	last       time.Time
	gap        time.Duration // the longest time without progress
	broken     string        // why it ended; empty while it is open
}

// dialFor is how long a client tries to connect.
const dialFor = 10 * time.Second

func (c *testbed) open(m *machine, kind byte) *session {
	ctx, cancel := context.WithCancel(context.Background())
	s := &session{testbed: c, entry: m, entryBoot: m.bootCount.Load(), kind: kind, stop: cancel, ended: make(chan struct{})}
	c.sessions = append(c.sessions, s)
	go func() {
		defer close(s.ended)
		if err := s.run(ctx); err != nil && ctx.Err() == nil {
			s.recordEnd(err)
		}
	}()
	return s
}

// findServer opens a session at a machine, and returns who serves it after a time, or nil.
func (c *testbed) findServer(entry *machine, after time.Duration) *machine {
	s := c.open(entry, 'e')
	time.Sleep(after)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.by
}

func (s *session) end() { s.stop(); <-s.ended }

func (s *session) run(ctx context.Context) error {
	dialling, cancel := context.WithTimeout(ctx, dialFor)
	defer cancel()
	conn, err := s.client.Dial(dialling, netip.AddrPort{}, netip.AddrPortFrom(s.entry.frontend, 80))
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	who := make([]byte, 2)
	for i := range who {
		if _, err := conn.Read(who[i : i+1]); err != nil {
			return err
		}
	}
	s.recordProgress(s.machines[who[0]], int32(who[1]))
	if _, err := conn.Write([]byte{s.kind}); err != nil {
		return err
	}
	for b := make([]byte, 1); ; {
		if s.kind == 'e' {
			cadence.Sleep(ctx, time.Second)
			if _, err := conn.Write(b); err != nil {
				return err
			}
		}
		if _, err := conn.Read(b); err != nil {
			return err
		}
		s.recordProgress(nil, 0)
	}
}

func (s *session) recordProgress(by *machine, serverBoot int32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if !s.last.IsZero() {
		s.gap = max(s.gap, now.Sub(s.last))
	}
	if s.last = now; by != nil {
		s.by, s.serverBoot = by, serverBoot
	}
}

// recordEnd records that the connection ended. That is a failure only if it was open and its server is
// alive.
func (s *session) recordEnd(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.broken = err.Error()
	if s.by == nil {
		s.log.note("a client of %s is not served: %v", s.entry.name(), err)
	}
	if s.by != nil && s.by.bootCount.Load() == s.serverBoot {
		s.broken = fmt.Sprintf("broken at %.3f s: %v", time.Since(s.log.begin).Seconds(), err)
		s.log.note("BROKEN: %v", s)
	}
}
