package tracking

// A Steering is a kernel that keeps the flows of its own servers to itself, and so shows the engine only
// some packets: those that may open a flow, all of the flows that the engine has claimed, and copies of the
// FINs and resets of the others. The engine passes such copies, and they must not be sent again. A reset that
// answers a SYN is no copy.
//
// All methods may be called from several goroutines at once. All but Lives are called under a lock of the
// flow table, and must not call the engine.
type Steering interface {
	// Claim makes the packets of a flow go to the engine. It has Proto, Client, Dialled and Peer. If it is
	// translated it has Inner, too, and then the server's packets are claimed as well. Claim reports whether
	// it has worked; if not, nothing is claimed.
	Claim(f Flow) bool
	// Release undoes Claim.
	Release(f Flow)
	// HasConnection reports whether this host has a TCP connection with the ends. timeWait says whether one
	// counts that has just ended.
	HasConnection(inner FlowKey, timeWait bool) bool
	// HasListener reports whether a socket of this host would get a SYN with the ends, or whether that is unknown.
	HasListener(inner FlowKey) bool
	// SocketStates returns the states of this host's TCP connections.
	SocketStates(inner []FlowKey) ([]SocketState, error)
	// ShouldHold reports whether the packets of an unknown TCP flow are to be dropped for now, since it may yet
	// become known. redirected says that a peer has sent the packet here.
	ShouldHold(outer FlowKey, redirected bool) bool
}
