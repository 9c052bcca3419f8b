package flowstate

import "time"

// Traffic is what a host's stack knows about the data of a TCP connection that the host serves. It cannot know whether
// the server is working on a request.
type Traffic struct {
	// IsOver says that the server has closed the connection, and that the client has acknowledged all data or is gone.
	// A client with a pool of connections may not close its own end for hours. The other fields are then zero.
	IsOver bool
	// IsSending says that the client has yet to acknowledge some of the server's data.
	IsSending bool
	// IsUnused says that neither end has ever sent data.
	IsUnused bool
	// Silence is the time since either end has last sent data, or else since the handshake.
	Silence time.Duration
}
