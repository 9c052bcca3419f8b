package node_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/dprtest/netstack"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

// This example builds nodes from parts: an in-memory TCP stack replaces the kernel, and in-memory links
// replace the network. It runs on any system, without privileges. Clients dial only one of the two
// hosts, and stay connected.
func ExampleNew() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	network := dprtest.NewNetwork(1)
	defer network.Close()
	a, b := newMemoryHost(network, "a", 1), newMemoryHost(network, "b", 2)
	done := make(chan error)
	go func() { done <- a.run(ctx) }()
	go func() { done <- b.run(ctx) }()
	for tick := time.Tick(10 * time.Millisecond); !a.knows("b") || !b.knows("a"); {
		<-tick
	}

	client := newStack(network, "client", netip.MustParseAddr("198.18.0.101"), nil)
	go client.Run(ctx)
	served := make(map[string]int)
	for len(served) < 2 { // a host whose reports are late gets none meanwhile
		c, err := client.Dial(ctx, netip.AddrPort{}, netip.MustParseAddrPort("198.18.0.1:80"))
		if err != nil {
			panic(err)
		}
		name := make([]byte, 1)
		if _, err := io.ReadFull(c, name); err != nil {
			panic(err)
		}
		served[string(name)]++
	}
	fmt.Println("a and b serve, of those who dialled a:", served["a"] > 0, served["b"] > 0)
	fmt.Println("a redirected what b serves:", a.node.Status().Engine.Services["web"].RedirectedOut == uint64(served["b"]))

	client.Close()
	cancel()
	fmt.Println(errors.Join(<-done, <-done))
	// Output:
	// a and b serve, of those who dialled a: true true
	// a redirected what b serves: true
	// <nil>
}

// A memoryHost is a stack and its node.
type memoryHost struct {
	stack *netstack.Host
	node  *node.Router
}

func (h *memoryHost) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	return h.stack.Dial(ctx, netip.AddrPort{}, to)
}

// newMemoryHost creates a host whose server sends the host's one-letter name.
func newMemoryHost(network *dprtest.Network, name string, number byte) *memoryHost {
	addr := netip.AddrFrom4([4]byte{198, 18, 0, number})
	cfg := node.Config{
		ID:       name,
		Addr:     addr,
		Services: []node.Service{{Name: "web", Port: 80, Addrs: []netip.Addr{addr}}},
		Peers:    []string{"198.18.0.1:6082", "198.18.0.2:6082"},
		Keys:     []string{"00112233445566778899aabbccddeeff"}, // make your own: openssl rand -hex 32
		Period:   100 * time.Millisecond,
	}
	stack := newStack(network, name, addr, netstack.Ports(dpr.TCP, 80, 80))
	tunnel, err := stack.ListenPacket(netip.AddrPortFrom(addr, gue.Port))
	if err != nil {
		panic(err)
	}
	uplink, err := gue.Open(gue.Config{Addr: netip.AddrPortFrom(addr, gue.Port), Conn: tunnel, Keys: cfg.Keys})
	if err != nil {
		panic(err)
	}
	conn, err := stack.ListenPacket(netip.AddrPortFrom(addr, 6082))
	if err != nil {
		panic(err)
	}
	ln, err := stack.Listen(gue.Port)
	if err != nil {
		panic(err)
	}
	h := &memoryHost{stack: stack}
	h.node, err = node.NewRouter(cfg, node.Parts{
		Device: stack.TUN(), Replies: stack.Sender(), Tunnel: uplink, Reports: conn, Listener: ln, Dial: h.dial,
	})
	if err != nil {
		panic(err)
	}
	return h
}

// newStack makes a TCP stack on the network.
func newStack(network *dprtest.Network, name string, addr netip.Addr, capture netstack.Capture) *netstack.Host {
	wire, err := network.Join(dprtest.Link{MTU: 1500}, addr)
	if err != nil {
		panic(err)
	}
	stack, err := netstack.New(netstack.Config{
		Name: name, Addrs: []netip.Prefix{netip.PrefixFrom(addr, 16)}, Wire: wire, Capture: capture,
	})
	if err != nil {
		panic(err)
	}
	return stack
}

// run serves until ctx is done.
func (h *memoryHost) run(ctx context.Context) error {
	ln, err := h.stack.Listen(80)
	if err != nil {
		return err
	}
	go h.stack.Run(ctx)
	go func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				io.WriteString(c, h.node.Status().ID)
				io.Copy(io.Discard, c) // until the client closes
			}()
		}
	}()
	defer ln.Close()
	defer h.stack.Close()
	return h.node.Run(ctx)
}

// knows reports whether the other host is known to be up.
func (h *memoryHost) knows(other string) bool {
	for _, m := range h.node.Status().Members {
		if m.ID == other && m.State == loadinfo.Up {
			return h.node.Node().State() == loadinfo.Up
		}
	}
	return false
}
