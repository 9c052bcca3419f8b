package tracking

import (
	"fmt"
	"net/netip"
)

// Proto is dpr.Proto, which has the constants.
type Proto uint8

// String returns "tcp" or "udp".
func (p Proto) String() string {
	switch p {
	case 6:
		return "tcp"
	case 17:
		return "udp"
	}
	return fmt.Sprintf("protocol %d", uint8(p))
}

// PeerID is dpr.PeerID.
type PeerID uint32

// FlowState is dpr.FlowState, which has the constants.
type FlowState uint8

var stateNames = [...]string{"embryonic", "established", "closing", "closed", "udp-new", "udp", "fragment", "staying", "unconfirmed"}

// String returns the state's name in lower case.
func (s FlowState) String() string {
	if int(s) >= len(stateNames) {
		return fmt.Sprintf("state %d", uint8(s))
	}
	return stateNames[s]
}

// FlowKey are the two ends of a flow.
type FlowKey struct {
	// Client is the client's address and port, and Frontend is the service's.
	Client, Frontend netip.AddrPort
}

// A Query asks the peer that serves a TCP flow whether the flow is alive.
type Query struct {
	// Peer serves the flow.
	Peer PeerID
	// Client and Dialled are the flow's ends, as the client sees them.
	Client, Frontend netip.AddrPort
	// Generation is the flow's Carried.Mark.
	Generation uint32
}

// A SocketState is what the serving host's sockets say about a flow. The zero Life says nothing.
type SocketState uint8

// The answers to a Question.
const (
	Unknown SocketState = iota // the host cannot tell
	Opening                    // a handshake is under way
	Open                       // the connection exists, half closed or not
	Gone                       // there is no such connection
)

// String returns the life in lower case.
func (l SocketState) String() string {
	if l > Gone {
		return fmt.Sprintf("life %d", uint8(l))
	}
	return [...]string{"unsaid", "opening", "open", "gone"}[l]
}
