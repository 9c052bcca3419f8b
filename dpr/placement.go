package dpr

// A placement says what becomes of a new flow.
type placement struct {
	peer    PeerID // may be ThisHost
	outcome outcome
	// isSupervised says that the engine is to follow the handshake from its first SYN on, to rescue it or to count it.
	isSupervised bool
	purpose
}

// A purpose is what is left to do about a placement when its client has completed the handshake.
type purpose struct {
	// movesClient says that a persistent client is to be bound to the host with which it completes the handshake.
	movesClient bool
	// divertedFrom is the policy's choice, if this host serves the flow only because the path to that peer is in doubt.
	// A completed handshake then counts against the path.
	divertedFrom PeerID
}

type outcome uint8

const (
	placed   outcome = iota
	onTrial          // at a peer that has not replied to SYNs, so only if the handshake can be rescued
	rejected         // the client is refused
	delayed          // the packet is dropped, since a host will soon be there when the client repeats it
)

func (at placement) hasHost() bool { return at.outcome == placed || at.outcome == onTrial }
