package expiry

import (
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/batchsize"
)

// This file says when a connection loses its slot of MaxConnections because the server no longer has the connection.
// Usually the server's FIN shows that. But the FIN may wait behind data that the client does not read, and a kernel
// gives up on a vanished client without sending a packet. So while clients wait for a slot, the serving host looks up
// the sockets of the connections that hold one.
//
// Such a lookup frees only the slot. The flow keeps its timeouts, still counts as load, and a drain still waits for it.
// A closed socket may yet deliver its data, and the kernel's connection tracking resumes a connection that it has
// forgotten when the next segment comes.
//
// Limit: if the router cannot see the processes of a server behind NAT, as in another container, two counts go wrong.
//
//   - A connection whose FIN waits behind unread data keeps its slot until connection tracking forgets it.
//   - After connection tracking is flushed, idle connections stop counting until they are used again, so the server can
//     get more than its limit. That also happens if the NAT changes the clients' addresses.
//
// The remedy is to let the router see the host's processes, or to set the limit below what the server can bear.

const (
	// SlotCheckInterval is how often a host looks up the sockets of the connections that hold slots, while clients wait
	// for one.
	SlotCheckInterval = time.Second
	// MaxSlotLookups is how many sockets are looked up in one SlotCheckInterval, which takes some tens of milliseconds.
	// The remaining connections have their turn in the next intervals.
	MaxSlotLookups = 4096*batchsize.Normal + 64*batchsize.Tiny
	// MaxSlotScan is how many flows are read in one SlotCheckInterval to find those that hold slots. That takes about
	// as long as MaxSlotLookups lookups.
	MaxSlotScan = 32 * MaxSlotLookups
	// missingAfter is how long a connection must have been idle before the result Missing frees its slot. A new
	// connection's socket may not exist yet. And if connection tracking has forgotten a busy connection, the next
	// segment makes it known again.
	missingAfter = 2 * time.Second
)

// A Presence says whether a server still has a connection. It decides only whether the connection keeps its slot.
// Unlike a [control.SocketState], it never ends a flow, and is not sent to peers.
type Presence uint8

// The results of a lookup.
const (
	// Unseen means that the lookup cannot tell. The connection's slot is left as it is.
	Unseen Presence = iota
	// Present means that the connection is open, as far as the lookup can see.
	Present
	// Closed means that the server has closed its socket, or shut it down for writing, although its FIN may not have
	// been sent yet. The slot is freed as by that FIN, and the connection never takes one again.
	Closed
	// Missing means that the socket is gone. For a server behind NAT, it means that connection tracking has forgotten
	// the connection, and that no container which the router can look into has its socket. The slot is freed. If the
	// connection goes on after all, it takes a slot again, even beyond the limit.
	Missing
)

// FreesSlot reports whether this result of a lookup frees the slot of a connection that has been idle for the given
// time.
func (p Presence) FreesSlot(idle time.Duration) bool {
	isMissing := p == Missing && idle >= missingAfter
	return isMissing || p == Closed
}

// A Finding is the result of looking up one TCP connection.
type Finding struct {
	Socket   control.SocketState
	Presence Presence
}

// A SocketSource looks up the sockets of this host's TCP connections, by their addresses and ports as the server sees
// them. A [control.Steering] is one.
type SocketSource interface {
	SocketStates(inner []flowstate.FlowKey) ([]control.SocketState, error)
}

// A Finder is a SocketSource that also tells each connection's Presence, which decides about its slot.
type Finder interface {
	// Find returns a Finding for each connection, or no findings at all if it fails. followsNAT makes it also look for
	// the sockets behind destination NAT, such as those of containers, which costs more.
	Find(inner []flowstate.FlowKey, followsNAT bool) ([]Finding, error)
}

// Find looks up connections. It calls source's own Find if source is a [Finder], and otherwise derives the findings
// from the states of the sockets.
func Find(source SocketSource, inner []flowstate.FlowKey, followsNAT bool) ([]Finding, error) {
	if finder, ok := source.(Finder); ok {
		return finder.Find(inner, followsNAT)
	}
	states, err := source.SocketStates(inner)
	if err != nil {
		return nil, err
	}
	findings := make([]Finding, len(states))
	for i, state := range states {
		findings[i] = FindingOf(state)
	}
	return findings, nil
}

// FindingOf returns the Finding for a connection of which only the socket's state is known.
func FindingOf(socket control.SocketState) Finding {
	switch socket {
	case control.SocketOpen:
		return Finding{Socket: socket, Presence: Present}
	case control.SocketGone:
		return Finding{Socket: socket, Presence: Missing}
	}
	return Finding{Socket: socket}
}

// A HolderChecker is a count of connection slots in the kernel (a [control.Places]) that can itself look up the sockets
// of the connections which hold its slots, and free the slots of those that have ended.
type HolderChecker interface {
	// CheckHolders starts one pass of such lookups, and does not wait for it.
	CheckHolders()
}
