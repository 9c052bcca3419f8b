// Package netstack gives tests and demonstrations whole IP hosts in memory: a real TCP/IP
// stack (gVisor's), connected to a router of this module like a Linux kernel. It works on
// any system and without privileges, in a bubble of testing/synctest and outside of one.
//
// A [Host] has two sides. The wire is a [dpr.Device] that stands for the host's network
// card. The TUN is another one, which a router reads and writes. A packet from the wire or from
// the stack goes to the TUN if the [Capture] takes it, and otherwise on its way. What the
// router writes to the TUN is not captured again.
//
// Unlike on Linux, packets from a host to itself do not use a loopback interface, but loop back before the wire.
package netstack

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"github.com/carom-dpr/carom/dpr"
)

// Config is the configuration of a [Host]. Addrs and Wire have no default.
type Config struct {
	// Name appears in errors.
	Name string
	// Addrs are the host's own addresses, of either family.
	Addrs []netip.Prefix
	// MTU is the largest packet that the host sends to the wire, in bytes. The
	// default is 1500; the least is 1280 (RFC 8200).
	MTU int
	// Wire is the host's network card. The host owns it, and closes it.
	Wire dpr.Device
	// Capture selects the packets that go to the TUN. Nil captures nothing.
	Capture Capture
}

// A Capture reports whether a packet goes to the TUN: one that arrives from the wire or, if
// leaving is set, one that the stack sends. It may be called by two goroutines at once, and must
// not keep or change the bytes.
type Capture func(pkt []byte, leaving bool) bool

// Ports returns a Capture for what a node needs of a service: the packets that arrive for the ports from
// first to last, and those that leave from them. It takes no ICMP errors, and of a datagram in
// fragments only the first.
func Ports(proto dpr.Proto, first, last uint16) Capture {
	return func(pkt []byte, leaving bool) bool {
		p, port := portOf(pkt, leaving)
		return p == proto && first <= port && port <= last
	}
}

const (
	defaultMTU = 1500
	minMTU     = header.IPv6MinimumMTU
	// timeWait is how long a closed connection holds its port. In memory no packet is delayed for longer, and a
	// test opens thousands of connections.
	timeWait = time.Second
	// batch is the number of packets that move at once.
	batch = 32
	// queueLen is the length of the queues to the wire and to the TUN, in packets: a few
	// full windows. A full queue drops packets, like that of a network card.
	queueLen = 4096
	// readLen is the least buffer for a packet from the wire, in bytes: a jumbo
	// frame.
	readLen = 9216
)

// wireNIC is the stack's only interface.
const wireNIC tcpip.NICID = 1

func (c Config) withDefaults() (Config, error) {
	c.MTU = cmp.Or(c.MTU, defaultMTU)
	switch {
	case c.Wire == nil:
		return c, c.errorf("Config.Wire is nil; give it a device")
	case len(c.Addrs) == 0:
		return c, c.errorf("Config.Addrs is empty; a host needs an address")
	case c.MTU < minMTU || c.MTU > dpr.MaxPacket:
		return c, c.errorf("Config.MTU %d is not between %d and %d", c.MTU, minMTU, dpr.MaxPacket)
	}
	for _, a := range c.Addrs {
		if !a.IsValid() || a.Addr().Is4In6() {
			return c, c.errorf("Config.Addrs: %v is not an IPv4 or IPv6 prefix", a)
		}
	}
	return c, nil
}

func (c Config) errorf(format string, args ...any) error {
	return fmt.Errorf("netstack: host %q: "+format, append([]any{c.Name}, args...)...)
}

// Stats counts packets since the host was made.
type Stats struct {
	// Captured is the number of packets that went to the TUN.
	Captured uint64
}

// A Host is an IP host in memory. Its methods may be called from any goroutine.
type Host struct {
	cfg   Config
	stack *stack.Stack
	own   map[netip.Addr]bool
	wire  *nic
	out   chan *stack.PacketBuffer
	tun   atomic.Pointer[tun]

	captured atomic.Uint64

	mu sync.Mutex // held while the devices are closed

	isPaused bool       // the stack works only in runStack, because the clock is simulated
	stackMu  sync.Mutex // held while a paused stack works

	closing   chan struct{}
	closeOnce sync.Once
}

// New makes a host. Packets move only while [Host.Run] runs. The stack has goroutines of
// its own, so every host must be closed. On an error the wire is left open.
func New(c Config) (*Host, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, err
	}
	h := &Host{
		cfg:      c,
		isPaused: IsClockSimulated(),
		own:      make(map[netip.Addr]bool),
		out:      make(chan *stack.PacketBuffer, queueLen),
		closing:  make(chan struct{}),
	}
	h.tun.Store(newTUN(h))
	h.wire = newNIC(h)
	if h.stack, err = newStack(c, h.wire); err != nil {
		return nil, err
	}
	for _, a := range c.Addrs {
		h.own[a.Addr()] = true
	}
	if h.isPaused {
		h.stack.Pause()
	}
	return h, nil
}

// TUN returns the device that a router of this host reads and writes. Read returns captured
// packets. Write delivers packets into the stack. After Close nothing is captured, as when a router's process ends.
func (h *Host) TUN() dpr.Device { return h.tun.Load() }

// ReopenTUN closes the TUN and returns a new one, for the host's next router.
func (h *Host) ReopenTUN() dpr.Device {
	h.tun.Swap(newTUN(h)).Close()
	return h.TUN()
}

// Sender returns a writer that sends packets like the stack's own: past the router, to the
// wire.
func (h *Host) Sender() dpr.Writer { return sender{h} }

// Stats returns the counters.
func (h *Host) Stats() Stats {
	return Stats{Captured: h.captured.Load()}
}

// Run moves packets between the wire, the TUN and the stack until the context is
// done, the host is closed or the wire fails. Then it closes the host. It
// returns nil unless the wire failed. It is called once.
func (h *Host) Run(ctx context.Context) error {
	stop := context.AfterFunc(ctx, func() { h.closeDevices() })
	defer stop()
	var wg sync.WaitGroup
	var sendErr error
	wg.Go(func() {
		sendErr = h.sendLoop()
		if sendErr != nil {
			h.closeDevices()
		}
	})
	if h.isPaused {
		wg.Go(h.pollStack)
	}
	recvErr := h.receiveLoop()
	h.Close()
	wg.Wait()
	return errors.Join(ignoreClosed(recvErr), ignoreClosed(sendErr))
}

func ignoreClosed(err error) error {
	if errors.Is(err, os.ErrClosed) {
		return nil
	}
	return err
}

// Close closes the wire and the TUN, aborts all connections and waits until the
// stack's goroutines have ended. It may be called more than once. [Host.Run]
// then returns.
func (h *Host) Close() error {
	h.closeDevices()
	h.closeOnce.Do(func() {
		h.stackMu.Lock()
		defer h.stackMu.Unlock()
		if h.isPaused {
			h.stack.Resume()
		}
		h.stack.Close()
		h.stack.Wait()
	})
	return nil
}

// closeDevices stops all packets.
func (h *Host) closeDevices() {
	h.mu.Lock()
	defer h.mu.Unlock()
	select {
	case <-h.closing:
		return
	default:
	}
	close(h.closing)
	h.TUN().Close()
	h.cfg.Wire.Close()
}
