// Package tracking has the values that a dpr.Engine exchanges with the node and the datapaths, and that embedders do
// not see: statistics, counters, socket states, constraints, persistence templates, rescues and samples.
//
// Package dpr imports this one. What needs dpr's own types is in dpr/control.go.
package tracking

import "fmt"

// A SocketState is what the serving host's sockets say about a TCP flow.
type SocketState uint8

// The responses to a flow query.
const (
	Unknown SocketState = iota // the host cannot tell
	Opening                    // a handshake is under way
	Open                       // the connection exists, half closed or not
	Gone                       // there is no such connection
)

// String returns the state's name in lower case.
func (s SocketState) String() string {
	if s > Gone {
		return fmt.Sprintf("state %d", uint8(s))
	}
	return [...]string{"unknown", "opening", "open", "gone"}[s]
}
