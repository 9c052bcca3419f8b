package expiry

import (
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/batchsize"
)

// A connection that its server no longer has holds no slot of MaxConnections. Usually the server's FIN shows that. But
// the FIN may wait behind data that the client does not read, and a kernel gives up on a vanished client without a packet.
// So while clients wait for a slot, the host looks up the connections that hold one.
//
// Only the slot is freed. The flow keeps its timeouts, and counts as load and for a drain, since a closed socket may still
// deliver its data, and connection tracking picks a forgotten connection up again.

const (
	// SlotCheckInterval is the time between two checks of the slots while clients wait.
	SlotCheckInterval = time.Second
	// MaxSlotLookups is how many connections one check looks up, which takes some tens of milliseconds. The next check
	// goes on with others.
	MaxSlotLookups = 4096*batchsize.Normal + 64*batchsize.Tiny
	// MaxSlotScan is how many flows one check reads to find these connections, which takes about as long.
	MaxSlotScan = 32 * MaxSlotLookups
	// missingAfter is how long a connection must have been idle to count as Missing. The socket of a new one may not exist
	// yet, and a busy one is tracked again at once.
	missingAfter = 2 * time.Second
)

// A Presence says whether a server still has a connection. Unlike a [control.SocketState], it never ends a flow, and is
// not sent to peers.
type Presence uint8

// The results of a lookup.
const (
	// Unseen means that the lookup cannot tell. It changes nothing.
	Unseen Presence = iota
	// Present means that the connection is open, as far as the lookup can see.
	Present
	// Closed means that the server has closed its socket, or shut it down for writing. The slot is free for good, as after
	// the FIN that is to come.
	Closed
	// Missing means that the socket is gone, or that connection tracking has forgotten a connection behind NAT which no
	// visible container has. The slot is free. If the connection goes on after all, it counts again, even beyond the limit.
	Missing
)

// FreesSlot reports whether a connection that has been idle for so long loses its slot.
func (p Presence) FreesSlot(idle time.Duration) bool {
	isMissing := p == Missing && idle >= missingAfter
	return isMissing || p == Closed
}

// A Finding is the result of looking up one TCP connection.
type Finding struct {
	Socket   control.SocketState
	Presence Presence
}

// A SocketSource looks up this host's TCP connections by their inner tuples, as a [control.Steering] does.
type SocketSource interface {
	SocketStates(inner []flowstate.FlowKey) ([]control.SocketState, error)
}

// A Finder is a SocketSource that can tell more than a connection's SocketState.
type Finder interface {
	// Find returns a Finding for each connection, or none if it fails. followsNAT makes it look for the sockets behind
	// destination NAT, too, such as those of containers, which costs more.
	Find(inner []flowstate.FlowKey, followsNAT bool) ([]Finding, error)
}

// Find calls source's method of [Finder], or else makes do with the states of the sockets.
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

// FindingOf returns what the state of a socket shows by itself.
func FindingOf(socket control.SocketState) Finding {
	switch socket {
	case control.SocketOpen:
		return Finding{Socket: socket, Presence: Present}
	case control.SocketGone:
		return Finding{Socket: socket, Presence: Missing}
	}
	return Finding{Socket: socket}
}

// A HolderChecker is a [control.Places] that looks up the connections which hold its slots.
type HolderChecker interface {
	// CheckHolders starts one check, and does not wait for it.
	CheckHolders()
}
