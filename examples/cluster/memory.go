package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync"
	"time"

	gvisorlog "gvisor.dev/gvisor/pkg/log"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/dpr/dprtest/netstack"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/loadinfo"
)

// A memoryCluster has a gVisor TCP stack for each host and client, connected by a network in
// memory.
type memoryCluster struct {
	o       options
	network *dprtest.Network
	hosts   []*memoryHost
	clients []*memoryClient

	nodes, stacks parts // nodes must end first, since they use the stacks
}

// parts are goroutines that end together.
type parts struct {
	ctx    context.Context
	cancel context.CancelFunc
	ended  sync.WaitGroup

	mu  sync.Mutex
	err error
}

func (p *parts) begin(ctx context.Context) { p.ctx, p.cancel = context.WithCancel(ctx) }

// run runs a part until p.ctx is done, and keeps its error.
func (p *parts) run(part func(context.Context) error) {
	p.ended.Go(func() {
		if err := part(p.ctx); err != nil {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.err = errors.Join(p.err, err)
		}
	})
}

// end ends all parts and returns their errors.
func (p *parts) end() error {
	p.cancel()
	p.ended.Wait()
	return p.err
}

type memoryHost struct {
	name string
	addr netip.Addr
	node *node.Node
	web  *webServer
}

type memoryClient struct {
	load *load
	wire *checkedWire
}

// mtu is the MTU of the network in memory, as on Ethernet.
const mtu = 1500

// perfectLink is a host's link to the network. Tests may use worse ones.
var perfectLink = dprtest.Link{MTU: mtu, Queue: 4096}

func newMemoryCluster(ctx context.Context, o options) (cluster, error) {
	gvisorlog.SetTarget(gvisorlog.GoogleEmitter{Writer: &gvisorlog.Writer{Next: io.Discard}}) // it reports lost handshakes
	c := &memoryCluster{o: o, network: dprtest.NewNetwork(1)}
	c.nodes.begin(context.WithoutCancel(ctx))
	c.stacks.begin(context.WithoutCancel(ctx))
	if err := c.build(ctx); err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

func (c *memoryCluster) build(ctx context.Context) error {
	var reports []netip.AddrPort
	for i := range c.o.Hosts {
		reports = append(reports, netip.AddrPortFrom(address(c.o.IPv6, hosts, i), reportPort))
	}
	for i := range c.o.Hosts {
		if err := c.addHost(i, reports); err != nil {
			return err
		}
	}
	for i := range c.o.clients() {
		if err := c.addClient(i); err != nil {
			return err
		}
	}
	return c.awaitUp(ctx)
}

// addHost adds a host. Its stack also has the sockets for reports and the tunnel.
func (c *memoryCluster) addHost(i int, reports []netip.AddrPort) error {
	h := &memoryHost{name: fmt.Sprintf("h%d", i+1), addr: address(c.o.IPv6, hosts, i), web: newWebServer(c.o.ServiceTime, c.o.Slots)}
	stack, err := c.stack(h.name, h.addr, netstack.Ports(dpr.TCP, servicePort, servicePort), func(d dpr.Device) dpr.Device { return d })
	if err != nil {
		return err
	}
	c.stacks.run(stack.Run)
	tunnel, err := stack.ListenPacket(netip.AddrPortFrom(h.addr, gue.Port))
	if err != nil {
		return err
	}
	uplink, err := gue.Open(gue.Config{Addr: netip.AddrPortFrom(h.addr, gue.Port), Conn: tunnel})
	if err != nil {
		return err
	}
	conn, err := stack.ListenPacket(netip.AddrPortFrom(h.addr, reportPort))
	if err != nil {
		return err
	}
	channel, err := stack.Listen(gue.Port)
	if err != nil {
		return err
	}
	transport, err := c.transport(h, stack, conn, reports)
	if err != nil {
		return err
	}
	to := reports
	if transport != nil {
		to = nil
	}
	policy, err := c.o.policy()
	if err != nil {
		return err
	}
	h.node, err = node.New(node.Config{
		ID:       h.name,
		Addr:     h.addr,
		Services: []node.Service{{Name: serviceName, Port: servicePort, Addrs: []netip.Addr{h.addr}, Policy: policy}},
		Peers:    to, Transport: transport,
		Keys:   []loadinfo.Key{{ID: 1, Secret: make([]byte, 32)}}, // gossip needs one, though nobody else is on this network
		Logger: slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})),
	}, node.Host{
		Device: stack.TUN(), Replies: stack.Sender(), Tunnel: uplink,
		Reports: conn, Listener: channel, Dial: dialFrom(stack),
	})
	if err != nil {
		return err
	}
	c.hosts = append(c.hosts, h)
	c.nodes.run(h.node.Run)
	if err := c.answer(h, stack); err != nil {
		return err
	}
	return c.serve(h, stack)
}

// transport returns the transport for reports, or nil for broadcast.
func (c *memoryCluster) transport(h *memoryHost, stack *netstack.Host, conn *netstack.PacketConn, peers []netip.AddrPort) (transport, error) {
	if c.o.Gossip != "memberlist" {
		return nil, nil
	}
	ln, err := stack.Listen(reportPort)
	return gossiping(place{at: netip.AddrPortFrom(h.addr, reportPort), conn: conn, ln: ln, dial: dialFrom(stack)}, seeds(peers)), err
}

// dialFrom returns a dialer that connects from a stack.
func dialFrom(stack *netstack.Host) dialer {
	return func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		return stack.Dial(ctx, netip.AddrPort{}, to)
	}
}

// answer starts the host's name server, if -dns is set.
func (c *memoryCluster) answer(h *memoryHost, stack *netstack.Host) error {
	if !c.o.DNS {
		return nil
	}
	conn, err := stack.ListenPacket(netip.AddrPortFrom(h.addr, dnsPort))
	if err != nil {
		return err
	}
	ln, err := stack.Listen(dnsPort)
	if err != nil {
		return errors.Join(err, conn.Close())
	}
	c.nodes.run(func(ctx context.Context) error { return answer(ctx, h.node.Table(), place{conn: conn, ln: ln}) })
	return nil
}

// stack adds a host's stack to the network. wrap may wrap its network card.
func (c *memoryCluster) stack(name string, addr netip.Addr, capture netstack.Capture, wrap func(dpr.Device) dpr.Device) (*netstack.Host, error) {
	wire, err := c.network.Join(c.o.link, addr)
	if err != nil {
		return nil, err
	}
	return netstack.New(netstack.Config{
		Name:    name,
		Addrs:   []netip.Prefix{prefix(addr)},
		MTU:     mtu,
		Wire:    wrap(wire),
		Capture: capture,
	})
}

func (c *memoryCluster) serve(h *memoryHost, stack *netstack.Host) error {
	ln, err := stack.Listen(servicePort)
	if err != nil {
		return err
	}
	server := &http.Server{Handler: h.web}
	c.nodes.run(func(ctx context.Context) error {
		context.AfterFunc(ctx, func() { server.Close() })
		if err := server.Serve(ln); ctx.Err() == nil {
			return err
		}
		return nil
	})
	return nil
}

func (c *memoryCluster) addClient(i int) error {
	client := &memoryClient{}
	addr := address(c.o.IPv6, clients, i)
	stack, err := c.stack(fmt.Sprintf("c%d", i+1), addr, nil, func(d dpr.Device) dpr.Device {
		client.wire = &checkedWire{Device: d, dialled: make(map[dialledAddr]bool)}
		return client.wire
	})
	if err != nil {
		return err
	}
	c.stacks.run(stack.Run)
	dial := dialFrom(stack)
	var find *resolver
	if servers := c.o.nameServers(i); servers != nil {
		// Always use TCP, since this stack only dials streams.
		find = newResolver(servers, func(ctx context.Context, _ string, to netip.AddrPort) (net.Conn, error) { return dial(ctx, to) })
	}
	client.load, err = newLoad(c.o.workload(i), dial, find)
	c.clients = append(c.clients, client)
	return err
}

// awaitUp waits until every host knows that all are up.
func (c *memoryCluster) awaitUp(ctx context.Context) error {
	tick := time.NewTicker(reportEvery)
	defer tick.Stop()
	timeout := time.After(startTimeout)
	for {
		up := 0
		for _, h := range c.hosts {
			if hostsUp(h.node) == c.o.Hosts {
				up++
			}
		}
		if up == c.o.Hosts {
			return nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return errInterrupted
		case <-timeout:
			return fmt.Errorf("not all hosts know each other after %v", startTimeout)
		}
	}
}

// hostsUp returns how many hosts are up, as the node knows.
func hostsUp(n *node.Node) (up int) {
	for _, m := range n.Status().Members {
		if m.State == loadinfo.Up {
			up++
		}
	}
	return up
}

func (c *memoryCluster) start(ctx context.Context) <-chan error {
	done := make(chan error, 1)
	var running sync.WaitGroup
	for _, client := range c.clients {
		running.Go(func() { client.load.run(ctx) })
	}
	go func() {
		running.Wait()
		select {
		case <-time.After(3 * reportEvery): // for the counts to settle
		case <-ctx.Done():
		}
		done <- ctx.Err()
	}()
	return done
}

func (c *memoryCluster) progress() (done int) {
	for _, client := range c.clients {
		done += int(client.load.done.Load())
	}
	return done
}

func (c *memoryCluster) result() result {
	r := result{Net: "memory"}
	for _, h := range c.hosts {
		s := h.node.Status()
		flows := s.Engine.Services[serviceName]
		r.Hosts = append(r.Hosts, hostResult{
			Name: h.name, Addr: h.addr.String(), Served: int(h.web.served.Load()),
			RedirectedOut: int(flows.RedirectedOut), RedirectedIn: int(flows.RedirectedIn),
			established: s.Services[serviceName].Conns,
		})
	}
	var all []time.Duration
	for _, client := range c.clients {
		r.add(client.load.state(client.wire.countWrongSources()))
		all = append(all, client.load.copyLatencies()...)
	}
	r.LatencyMS = summarize(all)
	return r
}

func (c *memoryCluster) enterInstructions() string {
	return "It is in this process's memory: there is nothing to enter."
}

func (c *memoryCluster) close() error {
	return errors.Join(c.nodes.end(), c.stacks.end(), c.network.Close())
}

// A checkedWire is a client's network card. It counts SYN-ACKs from addresses that were not
// dialled.
type checkedWire struct {
	dpr.Device
	mu      sync.Mutex
	dialled map[dialledAddr]bool
	wrong   int
}

func (w *checkedWire) Write(pkts []dpr.Packet) (int, error) {
	w.inspect(pkts, header.SYN, func(h *header.Packet) {
		w.dialled[dialledAddr{h.SrcPort, netip.AddrFrom16(h.Dst).Unmap()}] = true
	})
	return w.Device.Write(pkts)
}

func (w *checkedWire) Read(pkts []dpr.Packet) (int, error) {
	n, err := w.Device.Read(pkts)
	if err == nil {
		w.inspect(pkts[:n], header.SYN|header.ACK, func(h *header.Packet) {
			if !w.dialled[dialledAddr{h.DstPort, netip.AddrFrom16(h.Src).Unmap()}] {
				w.wrong++
			}
		})
	}
	return n, err
}

// inspect calls f for each TCP packet with exactly these flags among SYN and ACK.
func (w *checkedWire) inspect(pkts []dpr.Packet, flags uint8, f func(*header.Packet)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range pkts {
		var h header.Packet
		if h.Parse(pkts[i].Bytes()) == header.OK && h.Proto == header.ProtoTCP && h.TCPFlags&(header.SYN|header.ACK) == flags {
			f(&h)
		}
	}
}

func (w *checkedWire) countWrongSources() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.wrong
}
