//go:build !race

package controlplane_test

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http/httptrace"
	"net/netip"
	"os"
	"reflect"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/gossip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/controlplane"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/loadinfo/health"
)

const (
	fleetKey   = "00112233445566778899aabbccddeeff"
	fleetSeeds = 3 // the hosts through which the others join by gossip
)

// A fleet is many real routers, which counts their calls and pings. It runs in a testing/synctest bubble. Unlike a
// testbed it has no TCP stacks and no clients, so that large clusters are cheap. Its network has no delay.
type fleet struct {
	t          *testing.T
	hosts      []*fleetHost
	usesGossip bool
	log        *slog.Logger
	configure  func(*node.Service) // changes the routers' service, unless it is nil

	sockets   sync.Map    // of *fleetSocket, by address
	listeners sync.Map    // of *dprtest.Listener, by address
	isLossy   atomic.Bool // one datagram in lossOneIn is lost

	attempts atomic.Int64 // to make a call on the control channel
	calls    atomic.Int64 // the attempts that have got a TLS connection, and so send their request
	pings    atomic.Int64
}

const lossOneIn = 50

// newFleet returns hosts whose routers do not run yet.
func newFleet(t *testing.T, hosts int, usesGossip bool) *fleet {
	warnings := slog.NewTextHandler(logtest.New(t, "all hosts"), &slog.HandlerOptions{Level: slog.LevelWarn})
	f := &fleet{t: t, usesGossip: usesGossip, log: slog.New(warnings)}
	for i := range hosts {
		f.hosts = append(f.hosts, &fleetHost{
			fleet:  f,
			id:     fmt.Sprint("h", i+1),
			addr:   netip.AddrFrom4([4]byte{198, 18, 0, byte(i + 1)}),
			losses: rand.New(rand.NewPCG(1, uint64(i))),
		})
	}
	return f
}

// close switches all hosts off at once, so that they spend no time on taking leave of each other.
func (f *fleet) close() {
	for _, h := range f.hosts {
		h.isOff.Store(true)
	}
	var stopping sync.WaitGroup
	for _, h := range f.running() {
		stopping.Go(h.stopRouter)
	}
	stopping.Wait()
	time.Sleep(time.Minute) // some goroutines of gossip need a timer to notice that their sockets are gone
}

// running returns the hosts whose routers run.
func (f *fleet) running() []*fleetHost {
	return slices.DeleteFunc(slices.Clone(f.hosts), func(h *fleetHost) bool { return h.router == nil })
}

// isPowered reports whether a host has the address, and its kernel responds.
func (f *fleet) isPowered(a netip.Addr) bool {
	return !f.hosts[a.As4()[3]-1].isOff.Load()
}

// A fleetHost is a host of a fleet. It is also its router's network.Stack.
type fleetHost struct {
	network.NopStack
	fleet *fleet
	id    string
	addr  netip.Addr
	isOff atomic.Bool

	hasPinged atomic.Bool

	router *controlplane.ManualRun // nil while none runs
	stop   func()

	mu      sync.Mutex
	losses  *rand.Rand
	proxied []netip.Addr // the addresses that it has taken over
}

// countingCalls returns a context that counts the calls that the host makes with it. The control channel speaks HTTP,
// where each request asks for a connection, new or idle.
func (h *fleetHost) countingCalls() context.Context {
	return httptrace.WithClientTrace(context.Background(), &httptrace.ClientTrace{
		GetConn: func(string) { h.count(&h.fleet.attempts) },
		GotConn: func(httptrace.GotConnInfo) { h.count(&h.fleet.calls) },
	})
}

// count ignores what a router does while it ends because its host is off.
func (h *fleetHost) count(counter *atomic.Int64) {
	if !h.isOff.Load() {
		counter.Add(1)
	}
}

func (h *fleetHost) config() node.Config {
	passes := func(netip.AddrPort) health.Check { return func(context.Context) error { return nil } }
	cfg := node.Config{
		ID: h.id, Addr: h.addr, Keys: []string{fleetKey}, MaxFlows: 256,
		Services: []node.Service{{Name: "web", Port: 80, Check: passes}},
		Logger:   h.fleet.log.With("on", h.id),
	}
	for _, peer := range h.fleet.hosts {
		cfg.Peers = append(cfg.Peers, peer.addr.String())
	}
	if h.fleet.configure != nil {
		h.fleet.configure(&cfg.Services[0])
	}
	if h.fleet.usesGossip {
		cfg.Peers = cfg.Peers[:fleetSeeds]
		cfg.Transport = h.openGossip
	}
	return cfg
}

func (h *fleetHost) openGossip(c reports.TransportConfig) (reports.Transport, error) {
	return gossip.New(gossip.Config{
		Table: c.Table, Keys: c.Keys, Logger: c.Logger, Advertise: c.Addr, Seeds: c.Peers,
		Conn: h.bind(c.Addr.Port()), Listener: h.listen(c.Addr.Port()), Dial: h.dial,
	})
}

// A holdingDatapath hides that it is only an engine, since a router with such a datapath takes nobody over.
type holdingDatapath struct{ datapath.EngineOnly }

func (h *fleetHost) startRouter() {
	quiet := datapathtest.NewNullDevice()
	parts := platform.Parts{Device: quiet, Replies: quiet, Tunnel: quiet, Listener: h.listen(gue.Port), Dial: h.dialControl}
	parts.Datapath = new(holdingDatapath)
	parts.Network = h
	if !h.fleet.usesGossip {
		parts.Reports = h.bind(reports.DefaultPort)
	}
	router, err := newRouter(h.config(), parts)
	require.NoError(h.fleet.t, err)
	ctx, cancel := context.WithCancel(h.countingCalls())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if err := router.Execute(ctx); err != nil {
			h.fleet.t.Errorf("the router of %s: %v", h.id, err)
		}
	}()
	h.router = router
	h.stop = func() {
		cancel()
		<-ended
	}
}

func (h *fleetHost) stopRouter() {
	h.stop()
	h.router = nil
}

// powerOff ends the host without a word. Its peers do see their idle connections close, but they infer nothing from that.
func (h *fleetHost) powerOff() {
	h.isOff.Store(true)
	h.stopRouter()
}

func (h *fleetHost) OnLinkPrefix(netip.Addr) netip.Prefix {
	return netip.MustParsePrefix("198.18.0.0/24")
}

func (h *fleetHost) IsIsolated(context.Context) bool { return h.isOff.Load() }

func (h *fleetHost) IsAddrInUse(_ context.Context, a netip.Addr) bool { return h.fleet.isPowered(a) }

func (h *fleetHost) SetProxied(addrs []netip.Addr) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.proxied = slices.Clone(addrs)
	return nil
}

func (h *fleetHost) hasTakenOver(owner *fleetHost) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Contains(h.proxied, owner.addr)
}

// reaches reports whether packets pass between the host and an address.
func (h *fleetHost) reaches(a netip.Addr) bool { return !h.isOff.Load() && h.fleet.isPowered(a) }

func (h *fleetHost) listen(port uint16) net.Listener {
	at := netip.AddrPortFrom(h.addr, port)
	l := dprtest.Listen(at)
	h.fleet.listeners.Store(at, l)
	return l
}

// dialControl connects to a peer's control channel, and counts pings. It also makes sure that no call escapes the count.
func (h *fleetHost) dialControl(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if isCalledBy((*rpc.Channel).Ping) {
		h.count(&h.fleet.pings)
		h.hasPinged.Store(true)
	} else if httptrace.ContextClientTrace(ctx) == nil {
		h.fleet.t.Errorf("%s makes a call whose context is not derived from its router's, so calls are no longer counted", h.id)
	}
	return h.dial(ctx, to)
}

// isCalledBy reports whether a function is on the caller's stack. On the network, a ping looks like the start of a call.
func isCalledBy(function any) bool {
	name := runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
	stack := make([]uintptr, 16)
	frames := runtime.CallersFrames(stack[:runtime.Callers(0, stack)])
	for {
		frame, more := frames.Next()
		if frame.Function == name {
			return true
		}
		if !more {
			return false
		}
	}
}

func (h *fleetHost) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if !h.reaches(to.Addr()) {
		cadence.Sleep(ctx, dialFor)
		return nil, os.ErrDeadlineExceeded
	}
	l, isKnown := h.fleet.listeners.Load(to)
	if !isKnown {
		return nil, syscall.ECONNREFUSED
	}
	conn, err := l.(*dprtest.Listener).Dial(h.addr)
	if err != nil {
		return nil, err
	}
	return fleetConn{conn, h}, nil
}

// A fleetConn is a connection that a host has dialled. It sends nothing once the host is off.
type fleetConn struct {
	net.Conn
	host *fleetHost
}

func (c fleetConn) Write(b []byte) (int, error) {
	if c.host.isOff.Load() {
		return 0, net.ErrClosed
	}
	return c.Conn.Write(b)
}

// losesDatagram decides about the next datagram that the host sends.
func (h *fleetHost) losesDatagram() bool {
	if !h.fleet.isLossy.Load() {
		return false
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.losses.IntN(lossOneIn) == 0
}

// A fleetSocket is a UDP socket.
type fleetSocket struct {
	*dprtest.Inbox
	host *fleetHost
	addr netip.AddrPort
}

func (h *fleetHost) bind(port uint16) *fleetSocket {
	s := &fleetSocket{dprtest.NewInbox(1024), h, netip.AddrPortFrom(h.addr, port)}
	h.fleet.sockets.Store(s.addr, s)
	return s
}

func (s *fleetSocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	peer, isBound := s.host.fleet.sockets.Load(to)
	if isBound && s.host.reaches(to.Addr()) && !s.host.losesDatagram() {
		peer.(*fleetSocket).Offer(s.addr, b)
	}
	return len(b), nil
}
