package flowstate

import "fmt"

// A SocketState is what the serving host's sockets say about a TCP flow.
type SocketState uint8

// The responses to a flow query.
const (
	SocketUnknown SocketState = iota // the host cannot tell
	SocketOpening                    // a handshake is under way
	SocketOpen                       // the connection exists, half closed or not
	SocketGone                       // there is no such connection
)

// String returns the state's name in lower case.
func (s SocketState) String() string {
	if s > SocketGone {
		return fmt.Sprintf("state %d", uint8(s))
	}
	return [...]string{"unknown", "opening", "open", "gone"}[s]
}
