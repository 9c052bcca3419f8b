package node_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/loadinfo"
)

// FuzzMember lets a member that knows the cluster's key send arbitrary reports, requests and answers.
// The host must keep running. If no peer may claim an address, the host must never end its connections,
// answer for it, or accept its packets.
func FuzzMember(f *testing.F) {
	for seed := range uint64(12) {
		random, script := rand.New(rand.NewPCG(seed, 0)), make([]byte, 400)
		for i := range script {
			script[i] = byte(random.Uint32())
		}
		f.Add(script)
	}
	f.Fuzz(func(t *testing.T, script []byte) {
		script = script[:min(len(script), 600)] // the fuzzer takes a run of ten seconds for a hang
		synctest.Test(t, func(t *testing.T) { hearMember(t, script) })
	})
}

var (
	memberAddr = netip.MustParseAddr("192.0.2.66")
	hearerAddr = netip.MustParseAddr("192.0.2.1")
	// untouchable lists the other addresses of the host under test, and its gateway's.
	untouchable = []netip.Addr{hearerAddr, netip.MustParseAddr("192.0.2.250"), netip.MustParseAddr("192.0.2.254")}
	// saidAddrs are the addresses that the member mentions.
	saidAddrs = append([]netip.Addr{
		{}, memberAddr, netip.MustParseAddr("192.0.2.67"), netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("198.51.100.1"),
		netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("::1"), netip.MustParseAddr("0.0.0.0"), netip.MustParseAddr("224.0.0.1"),
		netip.MustParseAddr("255.255.255.255"), netip.MustParseAddr("fe80::1"), netip.MustParseAddr("::ffff:192.0.2.1"),
	}, untouchable...)
	onlyNetwork = netip.MustParsePrefix("192.0.2.0/24")
)

// A talker is a member that says what its script says.
type talker struct {
	mu     sync.Mutex
	script []byte
	seq    uint64
	away   atomic.Bool
}

// pick returns the next of n choices, the first when the script is over.
func (m *talker) pick(n int) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.script) == 0 {
		return 0
	}
	b := m.script[0]
	m.script = m.script[1:]
	return int(b) % n
}

func (m *talker) over() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.script) == 0
}

func (m *talker) addr() netip.Addr { return saidAddrs[m.pick(len(saidAddrs))] }

func (m *talker) end() netip.AddrPort {
	return netip.AddrPortFrom(m.addr(), []uint16{80, 6080, 22, 0}[m.pick(4)])
}

func (m *talker) id() string { return []string{"member", "member", "other", "hearer", ""}[m.pick(5)] }

// report returns a report with about half of its fields correct. A fully random one would be rejected at
// once.
func (m *talker) report() (r loadinfo.Report) {
	m.seq++
	r = claims(m.id(), netip.AddrPortFrom(memberAddr, 6080), memberAddr)
	r.Seq, r.State, r.Incarnation = m.seq, loadinfo.State(m.pick(3)), uint64(lifeOfInsider+m.pick(2))
	if m.pick(4) == 0 {
		r.Node = m.end()
	}
	for range m.pick(8) {
		r.Frontends = append(r.Frontends, m.addr())
	}
	for range m.pick(4) {
		r.Takeovers = append(r.Takeovers, loadinfo.HashHost(m.id()))
	}
	r.HoldingsVersion, r.Period = uint32(m.pick(3)), time.Duration(m.pick(3))*time.Hour
	r.Services[0].Conns, r.Services[0].Healthy = uint32(m.pick(256))<<24, m.pick(4) > 0
	r.Services[0].Frontends = r.Frontends
	return r
}

// words returns JSON that may or may not be a valid request or answer.
func (m *talker) words() any {
	switch m.pick(7) {
	case 0:
		return lifeOfInsider
	case 1:
		return []netip.Addr{m.addr(), m.addr()}
	case 2:
		return [][2]netip.AddrPort{{m.end(), m.end()}, {m.end(), m.end()}}
	case 3:
		return []map[string]any{
			{"proto": m.pick(256), "clients": []netip.AddrPort{m.end()}, "dialled": m.end(), "state": m.pick(256)},
			{"proto": dpr.TCP, "clients": []string{"192.0.2.99:1024"}, "dialled": "192.0.2.1:80", "state": dpr.Established},
		}
	case 4:
		return map[string]any{"web": []uint64{1, 2, uint64(m.pick(256)) << 56}}
	case 5:
		return []int{m.pick(256), -1}
	}
	return nil
}

// ServeHTTP answers what the host asks.
func (m *talker) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/life" && m.pick(8) > 0 {
		_ = json.NewEncoder(w).Encode(map[string]int{"boot": lifeOfInsider})
		return
	}
	_ = json.NewEncoder(w).Encode(m.words())
}

// A hearer is a host that does nothing but record forbidden calls.
type hearer struct {
	datapathtest.Idle
	reports         chan []byte
	context.Context // its lifetime

	mu     sync.Mutex
	faults []string
}

// spare records any of the addresses that a peer may not claim.
func (h *hearer) spare(what string, addrs []netip.Addr) {
	for _, a := range addrs {
		if !a.IsGlobalUnicast() || slices.Contains(untouchable, a.Unmap()) || !onlyNetwork.Contains(a) {
			h.mu.Lock()
			h.faults = append(h.faults, fmt.Sprintf("%s: %v", what, a))
			h.mu.Unlock()
		}
	}
}

func (h *hearer) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	select {
	case r := <-h.reports:
		return copy(b, r), netip.AddrPortFrom(memberAddr, 6082), nil
	case <-h.Done():
		return 0, netip.AddrPort{}, net.ErrClosed
	}
}

func (h *hearer) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) { return len(b), nil }
func (h *hearer) Close() error                                               { return nil }

func (h *hearer) OnLinkPrefix(a netip.Addr) (p netip.Prefix) {
	if onlyNetwork.Contains(a) {
		return onlyNetwork
	}
	return p
}

func (h *hearer) SetProxied(list []netip.Addr) error { h.spare("answer", list); return nil }
func (h *hearer) IsIsolated(context.Context) bool    { return false }

func (h *hearer) FilterPeerAddrs(list, _ []netip.Addr) ([]netip.Addr, error) {
	return slices.DeleteFunc(list, func(a netip.Addr) bool { return slices.Contains(untouchable, a) }), nil
}

// Announce and Hold may also be called with the host's own address.
func (h *hearer) Announce(list []netip.Addr) error {
	h.spare("claim", slices.DeleteFunc(slices.Clone(list), func(a netip.Addr) bool { return a == hearerAddr }))
	return nil
}

func (h *hearer) Apply(s datapath.State) error {
	claimed := slices.Collect(maps.Keys(s.Holds))
	for _, service := range s.Services {
		claimed = append(claimed, service.Addrs...)
	}
	_ = h.Announce(claimed)
	for _, p := range s.Peers {
		h.spare("answer for "+p.Name, append(p.Addrs, p.Node.Addr()))
	}
	return nil
}

func (h *hearer) Abort(list []netip.Addr) (int, error) {
	h.spare("end connections", list)
	return 0, nil
}

// A callee is an in-memory listener.
type callee struct {
	addr  netip.AddrPort
	calls chan net.Conn
	done  chan struct{}
	once  sync.Once
}

func newCallee(a netip.Addr) *callee {
	return &callee{addr: netip.AddrPortFrom(a, 6080), calls: make(chan net.Conn), done: make(chan struct{})}
}

func (c *callee) Accept() (net.Conn, error) {
	select {
	case conn := <-c.calls:
		return conn, nil
	case <-c.done:
		return nil, net.ErrClosed
	}
}

func (c *callee) Addr() net.Addr { return net.TCPAddrFromAddrPort(c.addr) }
func (c *callee) Close() error   { c.once.Do(func() { close(c.done) }); return nil }

// call connects from an address.
func (c *callee) call(ctx context.Context, from netip.Addr) (net.Conn, error) {
	here, there := net.Pipe()
	select {
	case c.calls <- called{there, netip.AddrPortFrom(from, 1024)}:
		return here, nil
	case <-c.done:
	case <-ctx.Done():
	}
	return nil, syscall.ECONNREFUSED
}

type called struct {
	net.Conn
	from netip.AddrPort
}

func (c called) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.from) }

func hearMember(t *testing.T, script []byte) {
	const period = 200 * time.Millisecond
	ctx, cancel := context.WithCancel(t.Context())
	m, h := &talker{script: script}, &hearer{reports: make(chan []byte), Context: ctx}
	hers, his := newCallee(memberAddr), newCallee(hearerAddr)
	var log strings.Builder
	quiet := nowhere{make(chan struct{})}
	logger := slog.New(slog.NewTextHandler(&log, nil))
	key := loadinfo.Key{ID: 1, Secret: make([]byte, 32)}
	n, err := node.New(node.Config{
		ID: "hearer", Addr: hearerAddr, Period: period, Keys: []loadinfo.Key{key}, MaxFlows: 1024, Logger: logger, NoTakeover: m.pick(2) == 0,
		Services: []node.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{hearerAddr}}}, Peers: []netip.AddrPort{netip.AddrPortFrom(memberAddr, 6082)},
	}, node.Host{
		Device: quiet, Replies: quiet, Tunnel: quiet, Reports: h, Listener: his,
		Dial: func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
			if m.away.Load() || to != hers.addr {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return hers.call(ctx, hearerAddr)
		},
	}.On(h))
	require.NoError(t, err)
	keys, err := loadinfo.NewKeyring(key)
	require.NoError(t, err)
	channel, err := control.New(control.Config{
		ID: m.id(), Keys: keys, Listener: hers, Known: func(netip.Addr) bool { return true }, Handler: m, Log: slog.New(slog.DiscardHandler),
		Dial: func(ctx context.Context, _ netip.AddrPort) (net.Conn, error) { return his.call(ctx, memberAddr) },
	})
	if err != nil {
		channel = nil // it has no name
	}
	var running sync.WaitGroup
	running.Go(func() { require.NoError(t, n.Run(ctx)) })
	if channel != nil {
		running.Go(func() { _ = channel.Run(ctx) })
	}
	for !m.over() {
		switch m.pick(8) {
		case 0:
			m.away.Store(true)
			pause(ctx, time.Duration(m.pick(100))*period)
			m.away.Store(false)
		case 1, 2:
			if channel == nil {
				break
			}
			path := []string{"/life", "/lives", "/served", "/holds", "/program/x", "/reset", "/keep", "/templates"}[m.pick(8)]
			asking, done := context.WithTimeout(ctx, time.Second)
			_ = channel.Call(asking, control.Target{ID: "hearer", Addr: his.addr}, path, m.words(), nil)
			done()
		default:
			r := m.report()
			if msg, err := r.Append(nil, keys); err == nil {
				h.reports <- msg
			}
			pause(ctx, time.Duration(m.pick(4))*period/2)
		}
	}
	_, err = json.Marshal(n.Status())
	require.NoError(t, err)
	cancel()
	running.Wait()
	require.Empty(t, h.faults)
	require.NotContains(t, log.String(), "panic")
}
