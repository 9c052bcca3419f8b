// Package raw sends IP packets through Linux's raw sockets, in batches. It is the Network of a [dpr.Router].
//
// A [Socket] sends packets as they are, whatever their source address: to a peer's MAC
// address, or towards their own destination. It asks the kernel for the route and the
// neighbour, remembers them for half a second, and hands the frame to the interface through a
// packet socket. So GSO packets leave whole, and nothing passes the host's firewall, which
// would drop packets of connections that it does not track. Nothing passes IPsec policies either.
//
// A host with two uplinks may route its replies by a rule for a mark, port, protocol or user. If only such a rule leads
// out of the interface that has a packet's source address, the packet takes that rule's default route.
//
// A raw IP socket, and with it the firewall, takes the packets that need the kernel's help:
// those for this host, those for a neighbour that is not resolved yet, and those for an
// interface that has a link-layer header other than Ethernet's.
//
// On other systems [Open] returns an error.
package raw

import "github.com/carom-dpr/carom/dpr"

// Mark is the firewall mark of all packets that a Socket sends, and routes are looked up with it. Rules that capture
// servers' replies must leave such packets alone, as those of package dpr/capture do.
const Mark = 0xca800010

// A reason says why a packet was dropped.
type reason uint8

const (
	notDropped reason = iota
	// malformed: this is not a complete IP packet, or its GSO does not describe it.
	malformed
	// noPeer: the packet's Peer is not in the list.
	noPeer
	// noRoute: no route leads to the destination, or the Peer is not on an Ethernet with this host.
	noRoute
	// unresolved: the neighbour's MAC address is not known yet, and the packet cannot wait for it in
	// the kernel, because it is padded or of another family than the neighbour's address.
	unresolved
	// tooLong: the packet exceeds the interface's MTU, and must not be fragmented.
	tooLong
	// full: the queue of the socket or of the interface is full.
	full
	// refused: the kernel did not send the packet, because of a firewall or the interface's state.
	refused

	numReasons
)

var reasonNames = [numReasons]string{"", "malformed", "no-peer", "no-route", "unresolved", "too-long", "full", "refused"}

var (
	_ dpr.Writer = (*Socket)(nil)
	_ dpr.Link   = (*Socket)(nil)
)
