package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/platform"
)

// A machine is what a node runs on.
type machine interface {
	openRouter(Config) (*router, error)
	Listen(port uint16) (net.Listener, error)
	ListenPacket(port uint16) (net.PacketConn, error)
}

// thisMachine is the operating system.
type thisMachine struct {
	host string // the address at which it listens; empty for all
}

func (thisMachine) openRouter(cfg Config) (*router, error) { return openRouter(cfg) }

func (m thisMachine) Listen(port uint16) (net.Listener, error) {
	return net.Listen("tcp", net.JoinHostPort(m.host, fmt.Sprint(port)))
}

func (m thisMachine) ListenPacket(port uint16) (net.PacketConn, error) {
	return net.ListenPacket("udp", net.JoinHostPort(m.host, fmt.Sprint(port)))
}

// An otherMachine runs routers on the parts that a Machine opens.
type otherMachine struct{ platform.Machine }

func (m otherMachine) openRouter(cfg Config) (*router, error) {
	opened, err := m.OpenParts(platform.Config{
		Keys:         cfg.Keys,
		TunnelPort:   cfg.TunnelPort,
		ReportPort:   cfg.ReportPort,
		HasTransport: cfg.Transport != nil,
	})
	if err != nil {
		return nil, err
	}
	parts := routerParts{
		Device:   opened.Device,
		Replies:  opened.Replies,
		Tunnel:   opened.Tunnel,
		Reports:  opened.Reports,
		Listener: opened.Listener,
		Dial:     opened.Dial,
		system:   system{Datapath: opened.Datapath, Network: opened.Network},
		pinned:   opened.Pinned,
	}
	if cfg.BeforeAttach != nil {
		if err := cfg.BeforeAttach(); err != nil {
			parts.close()
			return nil, err
		}
	}
	return newRouter(cfg, parts)
}

// routerParts are the devices and sockets of one run of a router, which closes them.
type routerParts struct {
	// These carry the router's packets, reports and calls. They mirror platform.Parts.
	Device   dpr.Device
	Replies  dpr.Writer
	Tunnel   platform.Tunnel
	Reports  reports.PacketConn
	Listener net.Listener
	Dial     func(ctx context.Context, to netip.AddrPort) (net.Conn, error)
	system

	// Only openRouter and tests set these.
	pinned bool // connections that peers have redirected here survive this process
	// reportPause, if not nil, says for how many nanoseconds Reports sleeps after emptying its queue.
	reportPause *atomic.Int64
	// catchUp is set with reportPause. It ends that sleep, and waits a limited time until the table has the reports.
	catchUp      func(limit time.Duration)
	datapathKind Datapath
	closers      []func() error                // the other parts of the system, in opening order
	lock         io.Closer                     // keeps other routers from starting, if Device does not
	workers      []func(context.Context) error // their background work
	removeGuard  func() error                  // ends SuppressResets; nil without a kernel
}

// A system is what a node needs of an operating system. Without one, the engine does all the work.
type system struct {
	// Datapath forwards the packets.
	Datapath datapath.Datapath
	// Network knows addresses, routes and neighbours.
	Network network.Stack
}

// canHold reports whether the datapath can hold packets. Without that, a takeover would reset the connections
// that peers serve.
func (h *routerParts) canHold() bool {
	_, isBare := h.Datapath.(*datapath.EngineOnly)
	return !isBare
}

// validate returns an error that names what is missing.
func (h *routerParts) validate(cfg *Config) error {
	for _, part := range []struct {
		field   string
		missing bool
	}{
		{"Device", h.Device == nil},
		{"Replies", h.Replies == nil},
		{"Tunnel", h.Tunnel == nil},
		{"Reports", h.Reports == nil && cfg.Transport == nil},
		{"Listener", h.Listener == nil},
		{"Dial", h.Dial == nil},
	} {
		if part.missing {
			return fmt.Errorf("node: Parts.%s is nil: give one", part.field)
		}
	}
	return nil
}

// close closes the parts that the host has, starting with the datapath. Some of the
// others may already be closed. The device comes last, since the next node may start as soon as it is gone.
func (h *routerParts) close() (err error) {
	if h.Datapath != nil {
		err = h.Datapath.Close()
	}
	for _, closePart := range slices.Backward(h.closers) {
		err = errors.Join(err, closePart())
	}
	for _, part := range []io.Closer{h.Tunnel, h.Reports, h.Listener, h.Device, h.lock} {
		if part != nil {
			part.Close()
		}
	}
	return err
}
