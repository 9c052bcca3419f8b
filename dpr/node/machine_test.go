package node_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/dpr/dprtest/netstack"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
)

// A machine is a host in a cluster: its kernel and its server, which live until it dies, and a
// router, which may stop and start again, or hang.
type machine struct {
	datapathtest.Idle
	named atomic.Bool // this router has named peers
	*testbed
	number int
	addr   netip.Addr // where other hosts reach it
	web    netip.Addr // where clients dial it, and where others may answer in its place

	life     atomic.Int32 // counts its boots; negative while it is off
	endpoint atomic.Pointer[dprtest.Endpoint]
	stack    *netstack.Host
	off      func() // ends the kernel
	sockets  tracking.Sockets

	mu       sync.Mutex
	router   *lead // nil while none runs
	node     *node.Node
	stop     func()
	thawed   chan struct{} // closed unless the router hangs
	held     map[netip.Addr]time.Time
	waiting  map[[2]netip.AddrPort]bool // connections whose packets were held back
	accepted []netip.Addr               // of missing hosts
	answered []netip.Addr               // some of the accepted ones
}

func (m *machine) name() string { return string(rune('a' + m.number)) }

// boot switches the machine on, without a router.
func (m *machine) boot() {
	m.life.Store(-m.life.Load() + 1)
	m.held, m.waiting = make(map[netip.Addr]time.Time), make(map[[2]netip.AddrPort]bool)
	m.accepted, m.answered, m.thawed = nil, nil, make(chan struct{})
	close(m.thawed)
	m.sockets = tracking.Sockets{Live: new(atomic.Int32), Opened: new(atomic.Uint32)}
	wire, stack := m.join(m.name(), m.captures, m.addr, m.web)
	m.endpoint.Store(wire)
	m.stack = stack
	ctx, cancel := context.WithCancel(context.Background())
	ln, err := m.stack.Listen(80)
	must(err)
	var running sync.WaitGroup
	running.Go(func() { must(m.stack.Run(ctx)) })
	running.Go(func() { m.serve(ln) })
	running.Go(m.lead)
	m.off = func() { cancel(); ln.Close(); running.Wait() }
	must(wire.Add(m.addr))
	m.own(m, m.web, false)
}

// die cuts the power.
func (m *machine) die() {
	m.endpoint.Load().Close()
	m.life.Store(-m.life.Load())
	m.stopRouter()
	m.off()
}

// serve sends each client the machine's number and boot count, and then echoes its data. A client that
// only reads gets a byte a second.
func (m *machine) serve(ln net.Listener) {
	var serving sync.WaitGroup
	defer serving.Wait()
	for {
		conn, err := ln.Accept()
		if err != nil {
			return
		}
		m.sockets.Live.Add(1)
		m.sockets.Opened.Add(1)
		serving.Go(func() {
			defer m.sockets.Live.Add(-1)
			defer conn.Close()
			m.talk(conn)
		})
	}
}

func (m *machine) talk(conn net.Conn) {
	first := make([]byte, 1)
	if _, err := conn.Write([]byte{byte(m.number), byte(m.life.Load())}); err != nil {
		return
	}
	if _, err := conn.Read(first); err != nil {
		return
	}
	if first[0] == 'e' {
		io.Copy(conn, conn)
		return
	}
	for tick := time.NewTicker(time.Second); ; <-tick.C {
		if _, err := conn.Write(first); err != nil {
			tick.Stop()
			return
		}
	}
}

// captures selects packets for the service, at the machine's own address or one that it has taken over.
func (m *machine) captures(pkt []byte) bool {
	var h header.Packet
	if h.Parse(pkt) != header.OK || h.Proto != header.ProtoTCP || h.DstPort != 80 {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	dst := netip.AddrFrom16(h.Dst).Unmap()
	return dst == m.web || slices.Contains(m.accepted, dst)
}

// lead passes captured packets to the router. Without a working router, new connections stay here, and
// packets of connections unknown to the stack are held back.
func (m *machine) lead() {
	tun := m.stack.TUN()
	for {
		pkts := dpr.NewPackets(1, 2048)
		if _, err := tun.Read(pkts); err != nil {
			return
		}
		if r := m.working(); r != nil {
			select {
			case r.in <- pkts[0]:
			default:
			}
		} else if _, opens := tcpFlow(pkts[0].Bytes()); opens {
			tun.Write(pkts)
		}
	}
}

func (m *machine) working() *lead {
	m.mu.Lock()
	defer m.mu.Unlock()
	select {
	case <-m.thawed:
		return m.router
	default:
		return nil
	}
}

// tcpFlow returns the ends of a TCP packet, the sender's first, and whether it opens a connection.
func tcpFlow(pkt []byte) (flow [2]netip.AddrPort, opens bool) {
	var h header.Packet
	if h.Parse(pkt) != header.OK || h.Proto != header.ProtoTCP {
		return flow, false
	}
	flow[0] = netip.AddrPortFrom(netip.AddrFrom16(h.Src).Unmap(), h.SrcPort)
	flow[1] = netip.AddrPortFrom(netip.AddrFrom16(h.Dst).Unmap(), h.DstPort)
	return flow, h.TCPFlags&(header.SYN|header.ACK) == header.SYN
}

// A lead is the device of one router.
type lead struct {
	*machine
	in     chan dpr.Packet
	closed chan struct{}
	once   sync.Once
}

func (l *lead) Read(pkts []dpr.Packet) (int, error) {
	select {
	case <-l.closed:
		return 0, os.ErrClosed
	case p := <-l.in:
		buf := pkts[0].Buf
		copy(buf[p.Off:], p.Bytes())
		pkts[0] = p
		pkts[0].Buf = buf
		return 1, nil
	}
}

func (l *lead) Write(pkts []dpr.Packet) (int, error) {
	for i := range pkts {
		if !l.holdBack(pkts[i].Bytes()) {
			l.stack.TUN().Write(pkts[i : i+1]) // errors do not matter once the stack is closed
		}
	}
	return len(pkts), nil
}

func (l *lead) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

// holdBack reports whether a packet is held back, and records its connection.
func (m *machine) holdBack(pkt []byte) bool {
	flow, opens := tcpFlow(pkt)
	if opens || m.stack.Connected(flow[1], flow[0]) {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for a, until := range m.held {
		if time.Now().Before(until) && (a == flow[1].Addr() || flow[1].Addr() != m.web) {
			m.waiting[flow] = true
			return true
		}
	}
	return false
}

// Apply implements datapath.Datapath.
func (m *machine) Apply(s datapath.State) error {
	m.mu.Lock()
	maps.Copy(m.held, s.Holds)
	m.accepted = slices.Clone(s.Services[0].Addrs[1:]) // the first is its own
	m.mu.Unlock()
	if s.Peers == nil && !m.named.Load() { // as in a kernel, those of the last router stay for now
		return nil
	}
	m.named.Store(true)
	return node.AliasFunc(m.stack.SetAliases).SetPeers(s.Peers)
}

// Held implements datapath.Datapath.
func (m *machine) Held(addrs []netip.Addr) (list [][2]netip.AddrPort) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for flow := range m.waiting {
		if slices.Contains(addrs, flow[1].Addr()) {
			list = append(list, flow)
			delete(m.waiting, flow)
		}
	}
	return list
}

// startRouter starts a new router with no saved state.
func (m *machine) startRouter() {
	at := netip.AddrPortFrom(m.addr, gue.Port)
	tunnel, err := m.stack.ListenPacket(at)
	must(err)
	uplink, err := gue.Open(gue.Config{Addr: at, Conn: tunnel})
	must(err)
	reports, err := m.stack.ListenPacket(netip.AddrPortFrom(m.addr, loadinfo.DefaultPort))
	must(err)
	device := &lead{machine: m, in: make(chan dpr.Packet, 1024), closed: make(chan struct{})}
	n, err := node.New(m.config(), node.Host{
		Device: device, Replies: m.stack.Sender(), Tunnel: slowUplink{uplink, m},
		Reports: slowReports{reports, m}, Listener: slowListener{m.listen(), m}, Dial: m.dial,
		Pinned: true, // a stack's connections survive without a router
	}.On(m))
	must(err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { defer close(ended); m.failed(m, n.Run(ctx)) }()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.router, m.node, m.stop = device, n, func() { cancel(); <-ended }
}

// listen listens for peers. The previous router's connections may still occupy the port.
func (m *machine) listen() net.Listener {
	for {
		ln, err := m.stack.Listen(gue.Port)
		if err == nil {
			return ln
		}
		<-time.After(100 * time.Millisecond)
	}
}

func (m *machine) config() node.Config {
	c := node.Config{
		ID: m.name(), Addr: m.addr,
		Services: []node.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{m.web}, Policy: policies.Random{}}},
		Keys:     []loadinfo.Key{{ID: 1, Secret: make([]byte, 32)}},
		Pin:      "the stack",
		Handler:  http.HandlerFunc(m.greet),
		Logger:   slog.New(slog.NewTextHandler(&m.log, nil)).With("on", m.name()),
	}
	for _, o := range m.machines {
		c.Report = append(c.Report, netip.AddrPortFrom(o.addr, loadinfo.DefaultPort))
	}
	return c
}

// greet answers what the programs of other machines ask.
func (m *machine) greet(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path != "/greet" {
		http.Error(w, "greet only", http.StatusTeapot)
		return
	}
	fmt.Fprintf(w, "%q", m.name()+" greets "+node.Asker(r))
}

// stopRouter ends the router, if there is one.
func (m *machine) stopRouter() {
	m.mu.Lock()
	stop := m.stop
	m.router, m.stop = nil, nil
	defer m.named.Store(false)
	m.mu.Unlock()
	m.thaw()
	if stop != nil {
		stop()
	}
}

// freeze makes the router hang until thaw.
func (m *machine) freeze() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.thawed = make(chan struct{})
}

func (m *machine) thaw() {
	m.mu.Lock()
	defer m.mu.Unlock()
	select {
	case <-m.thawed:
	default:
		close(m.thawed)
	}
}

// hangs waits while the router hangs.
func (m *machine) hangs() {
	m.mu.Lock()
	thawed := m.thawed
	m.mu.Unlock()
	<-thawed
}

// Lives implements datapath.Datapath.
func (m *machine) Lives(flows []tracking.Question, lives []tracking.Life) error {
	for i, f := range flows {
		if lives[i] = tracking.Gone; m.stack.Connected(f.Dialled, f.Client) {
			lives[i] = tracking.Open
		}
	}
	return nil
}

// Served implements datapath.Datapath.
func (m *machine) Served(peers, own []netip.Addr) (list []tracking.Carried, err error) {
	if m.busy.Load() {
		return nil, syscall.EBUSY
	}
	for _, c := range m.stack.Connections(slices.Concat(peers, own)) {
		list = append(list, tracking.Carried{Proto: dpr.TCP, Client: c[0], Dialled: c[1], State: dpr.Established})
	}
	return list, nil
}

func (m *machine) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	m.hangs()
	conn, err := m.stack.Dial(ctx, netip.AddrPort{}, to)
	if err != nil && strings.Contains(err.Error(), "refused") {
		return nil, syscall.ECONNREFUSED
	}
	if err != nil {
		return nil, err
	}
	return slowConn{conn, m}, nil
}

// These operations block while the router hangs. Its kernel keeps working.
type (
	slowUplink struct {
		*gue.Uplink
		m *machine
	}
	slowReports struct {
		loadinfo.PacketConn
		m *machine
	}
	slowListener struct {
		net.Listener
		m *machine
	}
	slowConn struct {
		net.Conn
		m *machine
	}
)

func (s slowUplink) Read(pkts []dpr.Packet) (int, error) {
	n, err := s.Uplink.Read(pkts)
	s.m.hangs()
	return n, err
}

func (s slowReports) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	n, from, err := s.PacketConn.ReadFromUDPAddrPort(b)
	s.m.hangs()
	return n, from, err
}

func (s slowReports) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	s.m.hangs()
	return s.PacketConn.WriteToUDPAddrPort(b, to)
}

func (s slowListener) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	if s.m.hangs(); err != nil {
		return nil, err
	}
	return slowConn{conn, s.m}, nil
}

func (s slowConn) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	s.m.hangs()
	return n, err
}

// Abort implements datapath.Datapath.
func (m *machine) Abort(lost []netip.Addr) (int, error) { return m.stack.Abort(lost), nil }

// Sockets implements datapath.Datapath.
func (m *machine) Sockets(string) tracking.Sockets { return m.sockets }
