package main

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"sync"

	gvisorlog "gvisor.dev/gvisor/pkg/log"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/dpr/dprtest/netstack"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/loadinfo"
)

const mtu = 1500

// memory has hosts with TCP stacks in this process, and the network between them.
type memory struct {
	films   []film
	network *dprtest.Network
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	mu      sync.Mutex
	err     error
}

// inMemory starts the hosts, and returns a dialer for viewers.
func inMemory(films []film, _ string) (dial dialer, end func() error, err error) {
	gvisorlog.SetTarget(gvisorlog.GoogleEmitter{Writer: &gvisorlog.Writer{Next: io.Discard}})
	m := &memory{films: films, network: dprtest.NewNetwork(1)}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	for i := range hosts {
		if err := m.add(i); err != nil {
			return nil, nil, errors.Join(err, m.end())
		}
	}
	viewers, err := m.stack("viewers", viewersAddr, nil)
	if err != nil {
		return nil, nil, errors.Join(err, m.end())
	}
	return dialFrom(viewers), m.end, nil
}

func dialFrom(stack *netstack.Host) dialer {
	return func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		return stack.Dial(ctx, netip.AddrPort{}, to)
	}
}

func (m *memory) end() error {
	m.cancel()
	m.running.Wait()
	return errors.Join(m.err, m.network.Close())
}

func (m *memory) run(part func(context.Context) error) {
	m.running.Go(func() {
		if err := part(m.ctx); err != nil && m.ctx.Err() == nil {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.err = errors.Join(m.err, err)
		}
	})
}

// stack adds a TCP stack to the network.
func (m *memory) stack(name string, addr netip.Addr, capture netstack.Capture) (*netstack.Host, error) {
	wire, err := m.network.Join(dprtest.Link{MTU: mtu, Queue: 4096}, addr)
	if err != nil {
		return nil, err
	}
	stack, err := netstack.New(netstack.Config{
		Name: name, Addrs: []netip.Prefix{netip.PrefixFrom(addr, 24)}, MTU: mtu, Wire: wire, Capture: capture,
	})
	if err == nil {
		m.run(stack.Run)
	}
	return stack, err
}

func (m *memory) add(i int) error {
	addr := hostAddr(i)
	stack, err := m.stack(hostName(i), addr, netstack.Ports(dpr.TCP, firstPort, uint16(firstPort+len(m.films)-1)))
	if err != nil {
		return err
	}
	at := netip.AddrPortFrom(addr, gue.Port)
	tunnel, err := stack.ListenPacket(at)
	if err != nil {
		return err
	}
	uplink, err := gue.Open(gue.Config{Addr: at, Conn: tunnel})
	if err != nil {
		return err
	}
	reports, err := stack.ListenPacket(netip.AddrPortFrom(addr, loadinfo.DefaultPort))
	if err != nil {
		return err
	}
	channel, err := stack.Listen(gue.Port)
	if err != nil {
		return err
	}
	s := newSite(i, m.films)
	cfg := s.config(addr, reportAddrs())
	cfg.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	s.node, err = node.New(cfg, node.Host{
		Device: stack.TUN(), Replies: stack.Sender(), Tunnel: uplink,
		Reports: reports, Listener: channel, Dial: dialFrom(stack),
	})
	if err != nil {
		return err
	}
	m.run(s.node.Run)
	m.run(func(ctx context.Context) error {
		return s.run(ctx, func(port uint16) (net.Listener, error) { return stack.Listen(port) })
	})
	return nil
}
