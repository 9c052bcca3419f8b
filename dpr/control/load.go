package control

import (
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Load has the figures from which a control plane makes its load reports. They are cheap to read, unlike
// dpr.Engine.Stats. A program that uses package loadinfo needs only dpr.Engine.Live.
type Load interface {
	// Service returns the load of one service. It is zero if there is no such service.
	Service(name string) ServiceLoad
	// Refresh updates the gauges of ServiceLoad. Call it before reading them: with an Offload, the engine
	// does not see the flows that peers redirect here.
	Refresh(now time.Time)
	// SetSockets gives the engine the counters of this host's own connections of a TCP service, from which it then
	// computes ServiceLoad.Serving. It fails if there is no such service, or if sockets.Live is nil.
	SetSockets(service string, sockets Sockets) error
	// OnChange makes the engine call f once, when a flow in its table that this host serves next begins or ends. f runs on
	// the packet path, and must neither block nor call the engine. Nil withdraws it.
	OnChange(f func())
	// Open returns the number of the service's flows that were redirected to the host, are still open
	// and are in the table; 0 if the host is not a peer.
	Open(host, service string) int
	// UDPSessions returns how many of the UDP flows in the flow table, or in the Offload, are sessions and not lookups.
	UDPSessions() int
	// RedirectsDatagramsTo reports whether the next datagram of some known UDP flow would go to the named peer. It leaves
	// out removed services, whose flows never move.
	RedirectsDatagramsTo(peer string) bool
}

// A ServiceLoad is a service's load on this host.
type ServiceLoad struct {
	// Served, RedirectedOut and RedirectedIn count the service's new flows, as in dpr.ServiceStats.
	Served, RedirectedOut, RedirectedIn uint64
	// RefusedByQueue is the part of dpr.ServiceStats.Refused that is due to Constraints.MaxConnections, here or at peers:
	// this host's queue was full, or the client had waited there too long.
	RefusedByQueue uint64
	// Serving is the number of open connections that this host serves. It suits as lb.Feed.Live of this host. The engine
	// updates it before each choice, and at each tick.
	//
	// If the service has [Sockets], the number comes from those. If they include Opened, connections that were chosen
	// for this host but are not yet established are added: in a burst of SYNs each must see those before it, or the whole
	// burst stays here. Without Sockets, the engine counts the open flows itself. In both cases a UDP flow counts for
	// only a second, unless it becomes a session; see flowstate.SessionDatagrams.
	Serving lb.Gauge
	// Pending is the part of Serving that is not established: brief UDP flows, and with Sockets also handshakes.
	Pending lb.Gauge
}

// Sockets has the numbers of this host's own sockets of a service. The kernel or the engine updates them.
type Sockets struct {
	// Live is the number of established connections.
	Live *atomic.Int32
	// Opened is the number of connections that have been established so far; it may wrap.
	// Nil if nobody counts them.
	Opened *atomic.Uint32
	// Places is nil unless the kernel keeps Constraints.MaxConnections.
	Places Places
}

// Places are a kernel's count of the connections that Constraints.MaxConnections allows.
type Places interface {
	// Take reports whether a place is free, and if so keeps it for the next SYN that the engine gives to the stack.
	Take() bool
	// Await reports whether a place is free. It also arranges for a call of f when one may next become free.
	Await(f func()) (isFree bool)
}

// Slots are Places that can leave slots to invited peers, and say what holds the slots. The engine uses these methods if
// Sockets.Places has them. Otherwise its own clients may take the slot to which it has invited a peer.
type Slots interface {
	Places
	// TakeUnreserved is like Take, but succeeds only if more than reserved slots are free.
	TakeUnreserved(reserved int) bool
	// AwaitUnreserved is like Await, but reports whether more than reserved slots are free.
	AwaitUnreserved(reserved int, f func()) (isFree bool)
	// Usage returns what holds the slots. Its Reserved is 0, since the engine keeps the reservations.
	Usage() SlotUsage
}

// A SlotUsage says what holds the connection slots that Constraints.MaxConnections allows a service on this host. The sum
// may exceed the limit: by direct clients, after the limit was lowered, or by the handshakes of a SYN flood.
type SlotUsage struct {
	// Connections have completed their handshakes, and their server has not closed them.
	Connections int
	// HalfOpen are the handshakes that have begun within about 3 s, and still wait for their client's ACK.
	HalfOpen int
	// Claimed are the handshakes whose ACK was dropped within about 3 s, since the server was full. They get the next slots.
	Claimed int
	// Reserved are the slots to which peers were invited a round trip ago at most.
	Reserved int
}
