package node

// This file is a door for this module's own packages. Its names may change in any release.

import (
	"context"
	"io"
	"net"
	"net/netip"
	"sync/atomic"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A Control has the methods of a node that only this module needs.
type Control struct{ node *Node }

// Control returns the methods that only this module's command needs.
func (n *Node) Control() Control { return Control{n} }

// Status returns the router's full status, which is zero while the host serves alone.
func (c Control) Status() status.Status {
	if r, _ := c.node.running(); r != nil {
		return r.Status()
	}
	return status.Status{}
}

// Inspector returns what serves the command's subcommands, the metrics and the page for this node.
func (c Control) Inspector() *inspect.Inspector { return c.node.inspector }

// Drain is [Node.Drain] in the terms of the status.
func (c Control) Drain(what status.Drain) {
	var d Drain
	if what.NoNewFlows {
		d |= StopServing
	}
	if what.NoRedirects {
		d |= StopRedirecting
	}
	c.node.Drain(d)
}

// A Machine stands in for the operating system, as the hosts of package nodetest do.
type Machine interface {
	// OpenParts opens what one run of the router needs. The configuration has its defaults.
	OpenParts(Config) (Parts, error)
	// Listen opens a TCP port at all addresses of the machine. Its connections have the methods IsClosed, CloseRead and IdleTime.
	Listen(port uint16) (net.Listener, error)
	// ListenPacket opens a UDP port.
	ListenPacket(port uint16) (net.PacketConn, error)
}

// StartOn is [Start] on another machine than the one that runs this process.
func StartOn(m Machine, cfg Config) (*Node, error) { return start(otherMachine{m}, cfg) }

// Parts are what a router needs from the machine that it runs on: devices and sockets. The router closes them.
//
// The node's engine translates all connections that peers redirect here, and counts the load. So servers need
// only listen at the host's own addresses, and redirected connections end with the node. A router on Linux
// does more: it probes paths, resets the connections of dead peers, and takes over from unreachable hosts.
type Parts struct {
	// Device delivers the packets that arrive for the services' ports, and those that this host's servers
	// send from these ports.
	// What is written to it goes to this host's stack.
	Device dpr.Device
	// Replies sends packets as if they came from the host's own stack, but not through Device; see dpr.Router.
	Replies dpr.Writer
	// Tunnel carries packets to and from the peers.
	Tunnel Tunnel
	// Reports is the socket for load reports. It is not needed with Config.Transport.
	Reports reports.PacketConn
	// Listener accepts connections of the control channel, at Config.Addr and the TCP port TunnelPort.
	Listener net.Listener
	// Dial connects to a peer's Listener.
	Dial func(ctx context.Context, to netip.AddrPort) (net.Conn, error)

	// Only openRouter and this module's tests set these.
	system
	pinned bool // connections that peers have redirected here survive this process
	// reportPause, if not nil, says for how many nanoseconds Reports sleeps after emptying its queue.
	reportPause  *atomic.Int64
	datapathKind Datapath
	closers      []func() error                // the other parts of the system, in opening order
	lock         io.Closer                     // keeps other routers from starting, if Device does not
	workers      []func(context.Context) error // their background work
	removeGuard  func() error                  // ends SuppressResets; nil without a kernel
}

// A Tunnel carries packets to and from the peers. [*gue.Uplink] implements it. Its methods are called from
// several goroutines.
type Tunnel interface {
	dpr.Device
	// SetPeers replaces the peers.
	SetPeers([]dpr.Peer) error
	// SetKeys replaces the keys, which at first are Config.Keys.
	SetKeys(...string) error
	// HandleControl sets the function that gets control messages, which carry load notices.
	HandleControl(func(from dpr.PeerID, data []byte))
	// WriteControl sends control messages, without blocking.
	WriteControl([]gue.Control)
	// PollControl delivers the control messages that were deferred, and reports whether none was lost.
	PollControl() (complete bool)
	// Stats returns the counters.
	Stats() gue.Stats
}
