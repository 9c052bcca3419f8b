// Package raw sends and receives IP packets through Linux's raw sockets, in batches.
//
// A [Socket] sends packets as they are, whatever their source address: to a peer's MAC
// address, or towards their own destination. It asks the kernel for the route and the
// neighbour, remembers them for half a second, and hands the frame to the interface through a
// packet socket. So GSO packets leave whole, and nothing passes the host's firewall, which
// would drop packets of connections that it does not track. Nothing passes IPsec policies either.
//
// A raw IP socket, and with it the firewall, takes the packets that need the kernel's help:
// those for this host, those for a neighbour that is not resolved yet, and those for an
// interface that has a link-layer header other than Ethernet's.
//
// On other systems [Open] returns an error.
package raw

import (
	"fmt"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
)

// Config configures a Socket. The zero Config is valid: such a Socket only sends.
type Config struct {
	// Mark is the firewall mark of all packets that are sent. Routes are looked up with it, so
	// that routing rules can tell these packets from others. It needs CAP_NET_ADMIN unless it is 0.
	Mark uint32
	// Source returns the address of this host that stands for a foreign source address, such as
	// its counterpart of a peer's frontend. The route is looked up with that, so that routing
	// rules for sources apply. If Source is nil or returns the zero Addr, the route is looked up
	// without a source. Write calls it, and remembers the result like a route. It must not call
	// the Socket.
	Source func(foreign netip.Addr) netip.Addr
	// Interfaces names the interfaces on which Read receives. Those that are not Ethernet are
	// ignored. Receiving costs all packets that arrive there a little time. Without Interfaces,
	// Read blocks until Close.
	Interfaces []string
}

// Stats counts what a Socket has done since it was opened.
type Stats struct {
	// Sent and Received count packets. A GSO packet counts as one.
	Sent, Received uint64
	// Routed counts those of Sent that went through a raw IP socket.
	Routed uint64
	// Lookups counts the requests to the kernel for routes, interfaces and neighbours.
	Lookups uint64
	// Dropped counts the dropped packets by reason.
	Dropped [NumReasons]uint64
}

// A Reason says why a packet was dropped. The zero Reason is OK: it was not dropped.
type Reason uint8

// The reasons.
const (
	OK Reason = iota
	// Malformed: this is not a complete IP packet, or its GSO does not describe it.
	Malformed
	// NoPeer: the packet's Peer is not in the list.
	NoPeer
	// NoRoute: no route leads to the destination, or the Peer is not on an Ethernet with this host.
	NoRoute
	// Unresolved: the neighbour's MAC address is not known yet, and the packet cannot wait for it in
	// the kernel, because it is padded or of another family than the neighbour's address.
	Unresolved
	// TooLong: the packet exceeds the interface's MTU, and must not be fragmented.
	TooLong
	// Full: the queue of the socket or of the interface is full.
	Full
	// Refused: the kernel did not send the packet, because of a firewall or the interface's state.
	Refused

	// NumReasons is the number of reasons, for arrays of counters.
	NumReasons
)

// String returns the reason in lower-case words joined by hyphens, for use as a label of
// metrics.
func (r Reason) String() string {
	if r >= NumReasons {
		return fmt.Sprintf("reason %d", uint8(r))
	}
	return [...]string{"ok", "malformed", "no-peer", "no-route", "unresolved", "too-long", "full", "refused"}[r]
}

var _ dpr.Device = (*Socket)(nil)
