package controlplane_test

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
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/platform"
	"github.com/carom-dpr/carom/internal/routine/cadence"
	"github.com/carom-dpr/carom/internal/rpc"
)

// FuzzMember lets a member with bugs and wrong settings send arbitrary reports, requests and responses.
// The host must keep running. If no peer may claim an address, the host must never end its connections,
// proxy it, or accept its packets.
func FuzzMember(f *testing.F) {
	for seed := range skip.Size[uint64](4, 12) {
		random, script := rand.New(rand.NewPCG(seed, 0)), make([]byte, 400)
		for i := range script {
			script[i] = byte(random.Uint32())
		}
		f.Add(script)
	}
	f.Fuzz(func(t *testing.T, script []byte) {
		script = script[:min(len(script), 600)] // the fuzzer takes a run of ten seconds for a hang
		synctest.Test(t, func(t *testing.T) { runScript(t, script) })
	})
}

var (
	memberAddr = netip.MustParseAddr("192.0.2.66")
	fuzzedAddr = netip.MustParseAddr("192.0.2.1")
	// unclaimable lists the other addresses of the host under test, and its gateway's.
	unclaimable = []netip.Addr{fuzzedAddr, netip.MustParseAddr("192.0.2.250"), netip.MustParseAddr("192.0.2.254")}
	// scriptAddrs are the addresses that the member mentions.
	scriptAddrs = append([]netip.Addr{
		{}, memberAddr, netip.MustParseAddr("192.0.2.67"), netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("198.51.100.1"),
		netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("::1"), netip.MustParseAddr("0.0.0.0"), netip.MustParseAddr("224.0.0.1"),
		netip.MustParseAddr("255.255.255.255"), netip.MustParseAddr("fe80::1"), netip.MustParseAddr("::ffff:192.0.2.1"),
	}, unclaimable...)
	onlyNetwork = netip.MustParsePrefix("192.0.2.0/24")
	rpcPaths    = []string{
		"/incarnation", "/flow-states", "/sync", "/holdings", "/retire", "/reconcile", "/end", "/bindings/updates", "/bindings/page",
		"/program/x", "/unknown",
	}
)

// A scriptedPeer is a member that says what its script says.
type scriptedPeer struct {
	mu          sync.Mutex
	script      []byte
	seq         uint64
	unreachable atomic.Bool
}

// pick returns the next of n choices, the first when the script is over.
func (m *scriptedPeer) pick(n int) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.script) == 0 {
		return 0
	}
	b := m.script[0]
	m.script = m.script[1:]
	return int(b) % n
}

func (m *scriptedPeer) isDone() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.script) == 0
}

func (m *scriptedPeer) addr() netip.Addr { return scriptAddrs[m.pick(len(scriptAddrs))] }

func (m *scriptedPeer) addrPort() netip.AddrPort {
	return netip.AddrPortFrom(m.addr(), []uint16{80, 6080, 22, 0}[m.pick(4)])
}

func (m *scriptedPeer) id() string {
	return []string{"member", "member", "other", "host", ""}[m.pick(5)]
}

// report returns a report with about half of its fields correct. A fully random one would be rejected at
// once.
func (m *scriptedPeer) report() (r reports.Report) {
	m.seq++
	r = newReport(m.id(), netip.AddrPortFrom(memberAddr, 6080), memberAddr)
	r.Seq, r.State, r.Incarnation = m.seq, reports.State(m.pick(3)), uint64(insiderIncarnation+m.pick(2))
	if m.pick(4) == 0 {
		r.Node = m.addrPort()
	}
	for range m.pick(8) {
		r.Frontends = append(r.Frontends, m.addr())
	}
	for range m.pick(4) {
		r.Takeovers = append(r.Takeovers, reports.HashHost(m.id()))
	}
	r.HoldingsVersion, r.Period = uint32(m.pick(3)), time.Duration(m.pick(3))*time.Hour
	r.Services[0].Conns, r.Services[0].Healthy = uint32(m.pick(256))<<24, m.pick(4) > 0
	r.Services[0].Frontends = r.Frontends
	return r
}

// randomJSON returns JSON that may or may not be a valid request or response.
func (m *scriptedPeer) randomJSON() any {
	switch m.pick(7) {
	case 0:
		return insiderIncarnation
	case 1:
		return []netip.Addr{m.addr(), m.addr()}
	case 2:
		return flowsync.Keys{{Client: m.addrPort(), Frontend: m.addrPort()}, {Client: m.addrPort(), Frontend: m.addrPort()}}
	case 3:
		return map[string]any{"frontends": []netip.Addr{m.addr()}, "flows": []map[string]any{
			{"proto": m.pick(256), "keys": flowsync.Keys{{Client: m.addrPort(), Frontend: m.addrPort()}}, "state": m.pick(256)},
			{"proto": dpr.TCP, "keys": flowsync.Keys{{Client: netip.MustParseAddrPort("192.0.2.99:1024"), Frontend: netip.MustParseAddrPort("192.0.2.1:80")}}, "state": flowstate.Established},
		}}
	case 4:
		return map[string]any{"web": []uint64{1, 2, uint64(m.pick(256)) << 56}}
	case 5:
		return []int{m.pick(256), -1}
	}
	return nil
}

// ServeHTTP responds to the host's RPCs.
func (m *scriptedPeer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/incarnation" && m.pick(8) > 0 {
		_ = json.NewEncoder(w).Encode(map[string]int{"incarnation": insiderIncarnation})
		return
	}
	_ = json.NewEncoder(w).Encode(m.randomJSON())
}

// A fuzzedHost is a host that does nothing but record forbidden calls.
type fuzzedHost struct {
	datapathtest.Idle
	reports         chan []byte
	context.Context // its lifetime

	mu     sync.Mutex
	faults []string

	isStopping atomic.Bool // it may end its own connections then
}

// checkClaimable records any of the addresses that a peer may not claim.
func (h *fuzzedHost) checkClaimable(what string, addrs []netip.Addr) {
	for _, a := range addrs {
		if !a.IsGlobalUnicast() || slices.Contains(unclaimable, a.Unmap()) || !onlyNetwork.Contains(a) {
			h.mu.Lock()
			h.faults = append(h.faults, fmt.Sprintf("%s: %v", what, a))
			h.mu.Unlock()
		}
	}
}

func (h *fuzzedHost) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	select {
	case r := <-h.reports:
		return copy(b, r), netip.AddrPortFrom(memberAddr, 6082), nil
	case <-h.Done():
		return 0, netip.AddrPort{}, net.ErrClosed
	}
}

func (h *fuzzedHost) WriteToUDPAddrPort(b []byte, _ netip.AddrPort) (int, error) { return len(b), nil }
func (h *fuzzedHost) Close() error                                               { return nil }

func (h *fuzzedHost) OnLinkPrefix(a netip.Addr) (p netip.Prefix) {
	if onlyNetwork.Contains(a) {
		return onlyNetwork
	}
	return p
}

func (h *fuzzedHost) SetProxied(list []netip.Addr) error {
	h.checkClaimable("proxy", list)
	return nil
}
func (h *fuzzedHost) IsIsolated(context.Context) bool { return false }

func (h *fuzzedHost) FilterPeerAddrs(list, _ []netip.Addr) ([]netip.Addr, error) {
	return slices.DeleteFunc(list, func(a netip.Addr) bool { return slices.Contains(unclaimable, a) }), nil
}

// Announce and Hold may also be called with the host's own address.
func (h *fuzzedHost) Announce(list []netip.Addr) error {
	h.checkClaimable("claim", slices.DeleteFunc(slices.Clone(list), func(a netip.Addr) bool { return a == fuzzedAddr }))
	return nil
}

func (h *fuzzedHost) Apply(s datapath.State) error {
	claimed := slices.Collect(maps.Keys(s.Holds))
	for _, service := range s.Services {
		claimed = append(claimed, service.Addrs...)
	}
	_ = h.Announce(claimed)
	for _, p := range s.Peers {
		h.checkClaimable("reply for "+p.Name, append(p.Addrs, p.Node.Addr()))
	}
	return nil
}

func (h *fuzzedHost) Abort(list []netip.Addr) (int, error) {
	h.checkClaimable("end connections", slices.DeleteFunc(slices.Clone(list), func(a netip.Addr) bool { return a == fuzzedAddr && h.isStopping.Load() }))
	return 0, nil
}

func runScript(t *testing.T, script []byte) {
	const period = 200 * time.Millisecond
	ctx, cancel := context.WithCancel(t.Context())
	m, h := &scriptedPeer{script: script}, &fuzzedHost{reports: make(chan []byte), Context: ctx}
	memberControl, hostControl := netip.AddrPortFrom(memberAddr, 6080), netip.AddrPortFrom(fuzzedAddr, 6080)
	peerListener, hostListener := dprtest.Listen(memberControl), dprtest.Listen(hostControl)
	var log strings.Builder
	quiet := datapathtest.NewNullDevice()
	logger := slog.New(slog.NewTextHandler(&log, nil))
	key := "00112233445566778899aabbccddeeff"
	n, err := newRouter(node.Config{
		ID: "host", Addr: fuzzedAddr, Period: period, Keys: []string{key}, MaxFlows: 1024, Logger: logger, NoTakeover: m.pick(2) == 0,
		Services: []node.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{fuzzedAddr}}}, Peers: []string{netip.AddrPortFrom(memberAddr, 6082).String()},
	}, platform.Parts{
		Device: quiet, Replies: quiet, Tunnel: quiet, Reports: h, Listener: hostListener,
		Dial: func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
			if m.unreachable.Load() || to != memberControl {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return peerListener.Dial(fuzzedAddr)
		},
		Datapath: h, Network: h,
	})
	require.NoError(t, err)
	keys, err := reports.NewKeyring(key)
	require.NoError(t, err)
	channel, err := rpc.New(rpc.Config{
		ID: m.id(), Keys: keys, Listener: peerListener, Known: func(netip.Addr) bool { return true }, Handler: m, Log: slog.New(slog.DiscardHandler),
		Dial: func(_ context.Context, _ netip.AddrPort) (net.Conn, error) {
			return hostListener.Dial(memberAddr)
		},
	})
	if err != nil {
		channel = nil // it has no name
	}
	var running sync.WaitGroup
	running.Go(func() { require.NoError(t, n.Execute(ctx)) })
	if channel != nil {
		running.Go(func() { _ = channel.Run(ctx) })
		defer channel.Close()
	}
	for !m.isDone() {
		switch m.pick(8) {
		case 0:
			m.unreachable.Store(true)
			cadence.Sleep(ctx, time.Duration(m.pick(100))*period)
			m.unreachable.Store(false)
		case 1, 2:
			if channel == nil {
				break
			}
			path := rpcPaths[m.pick(len(rpcPaths))]
			callCtx, done := context.WithTimeout(ctx, time.Second)
			_ = channel.Call(callCtx, rpc.Target{ID: "host", Addr: hostControl}, path, m.randomJSON(), nil)
			done()
		default:
			r := m.report()
			if msg, err := r.Append(nil, keys); err == nil {
				h.reports <- msg
			}
			cadence.Sleep(ctx, time.Duration(m.pick(4))*period/2)
		}
	}
	_, err = json.Marshal(n.Status())
	require.NoError(t, err)
	h.isStopping.Store(true)
	cancel()
	running.Wait()
	require.Empty(t, h.faults)
	require.NotContains(t, log.String(), "panic")
}
