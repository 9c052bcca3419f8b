package control

import (
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
)

// A Journal learns what becomes of the new flows whose entry host is this one. Its methods are called under the engine's
// locks, and must not wait.
type Journal interface {
	// Note is told a choice, and must not keep the pointer. A choice is provisional until the handshake is complete, so one
	// flow may have several: they have the same FlowKey and ISN, and the one with the latest At holds. Those that are
	// ByOffload come late, and so out of order. A choice may be only a retransmitted SYN, which changes nothing about a known
	// flow: that is so if its reason is [SamePorts], or if it is ByOffload and names the host that the flow has.
	Note(*Choice)
	// NoteLost is told how many choices an Offload had no room to report.
	NoteLost(n uint64)
}

// A Choice says which host has got a new flow, and why.
type Choice struct {
	flowstate.FlowKey
	// Service is the name of the flow's service.
	Service string
	// Host is the name of the peer, or "" for this host. It means nothing unless Reason.HasHost.
	Host string
	// At is when the choice was made.
	At time.Time
	// Conn is the flow's lb.Flow.Conn.
	Conn uint64
	// ISN is the sequence number of the client's SYN, which tells connections on the same ports apart. It is 0 for UDP.
	ISN uint32
	// Proto is the service's protocol.
	Proto flowstate.Proto
	// Reason says why it is this host, or none.
	Reason Reason
	// ByOffload says that the engine has not seen the SYN; see [SYNReporter].
	ByOffload bool
}

// A Reason says why a flow has got its host, or that it has none.
type Reason uint8

// The reasons.
const (
	ByPolicy     Reason = iota // the policy has chosen the host, or has given the Offload a quota
	Direct                     // Constraints.Direct has the client
	FromPeer                   // the client is a peer, and Constraints.PeersAreDirect is set
	Bound                      // the client has a binding to the host
	Substitute                 // the client is bound to a host that cannot take the flow
	Continued                  // the UDP flow continues a session or a QUIC connection that the host has
	SamePorts                  // the SYN follows an earlier one on its ports
	Redispatched               // another host has refused the flow, or has not replied
	Overruled                  // the policy has chosen another host
	FailedOpen                 // this host serves the flow since it could not place it
	Queued                     // the flow has waited for a free place
	Waiting                    // the flow waits for a free place, and has no host yet
	Refused                    // the flow gets no host
)

// HasHost reports whether a flow with this reason is at a host.
func (r Reason) HasHost() bool { return r != Waiting && r != Refused }

// A SYNReporter is an [Offload] that reports the SYNs which it passes on without the engine.
type SYNReporter interface {
	// TakeSYNs calls yield for each SYN since the last call, and returns how many more it had no room for. yield must not
	// keep the pointer.
	TakeSYNs(yield func(*OffloadedSYN)) (lost uint64)
}

// An OffloadedSYN is a SYN that the engine has not seen.
type OffloadedSYN struct {
	flowstate.FlowKey
	Host   string        // as in Choice
	Age    time.Duration // since it came
	ISN    uint32        // its sequence number
	Reason Reason        // ByPolicy, SamePorts or FailedOpen
}
