package evidence

import "net/netip"

// A Rescue is a handshake that a client has completed, although a peer did not serve it in the usual way. Only a
// client that receives its replies can cause one.
type Rescue struct {
	// Host is the peer, and Frontend is the address that the client dialled.
	Host, Service string
	Frontend      netip.Addr
	Kind          RescueKind
	// CompletedBefore and CompletedAfter are the path's count in flowcount.Counters.Completed when the peer got the first SYN,
	// and now.
	CompletedBefore, CompletedAfter uint32
}

// A RescueKind says what has helped.
type RescueKind uint8

const (
	// RescuedByRelay means that the peer's SYN-ACK got through only when the entry host relayed it.
	RescuedByRelay RescueKind = iota
	// RescuedByRedispatch means that the peer was silent, and another host has served the client.
	RescuedByRedispatch
	// TrialPassed means that the peer was ejected or a second choice, got the SYN relayed at once, and has served the
	// client.
	TrialPassed
)

// A PathKey names the path to a peer for the connections of one service and frontend.
type PathKey struct {
	Host, Service string
	Frontend      netip.Addr
}

// A Tally counts what has become of the SYNs that were meant for a path.
type Tally struct {
	// Sent counts the SYNs that took the path. Settled counts those whose clients have completed their handshakes or
	// were refused, and those that a Rescue accounts for.
	Sent, Settled int
	// Diverted counts the SYNs that another host got because the path was in doubt, and Served those among them whose
	// clients have completed their handshakes there. Served cannot be forged.
	Diverted, Served int
}

// Plus returns the sum of two tallies.
func (t Tally) Plus(u Tally) Tally {
	return Tally{t.Sent + u.Sent, t.Settled + u.Settled, t.Diverted + u.Diverted, t.Served + u.Served}
}
