package control

import (
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
)

// A Journal is told which host gets each new flow that has dialled this host, and why. Its methods are called under the
// engine's locks, and must not wait.
type Journal interface {
	// Note is told a choice, and must not keep the pointer.
	//
	// A choice is provisional until the handshake is complete, so one flow may have several choices. They have the same
	// FlowKey and ISN, and the one with the latest At is valid. Choices with ByOffload are reported late, and so out of
	// order.
	//
	// A retransmitted SYN may be reported as a choice, too, and changes nothing about a flow that the Journal knows.
	// Such a choice has the reason [SamePorts], or it has ByOffload and names the host that the flow has already.
	Note(*Choice)
	// NoteLost is told how many choices are missing, because an [Offload] had no room to report their SYNs.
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
	// Conn is the hash of the flow's addresses and ports that the policy has got as lb.Flow.Conn.
	Conn uint64
	// ISN is the sequence number of the client's SYN, which tells connections on the same ports apart. It is 0 for UDP.
	ISN uint32
	// Proto is the service's protocol.
	Proto flowstate.Proto
	// Reason says why the flow has got Host, or why it has no host.
	Reason Reason
	// ByOffload says that an [Offload] has passed the SYN on without the engine, and has reported it later; see
	// [SYNReporter].
	ByOffload bool
}

// A Reason says why a flow has got its host, or that it has none.
type Reason uint8

// The reasons. The engine never reports Overruled, but ByPolicy in its place. The Journal of package dpr/node tells the
// two apart, by comparing the flow's host with the policy's choice.
const (
	ByPolicy     Reason = iota // the policy has chosen the host, or has let the Offload keep a quota of flows here
	Direct                     // the client is in Constraints.Direct, and so gets the host that it dials
	FromPeer                   // the client is a peer, and Constraints.PeersAreDirect is set or the peer has chosen this host
	Bound                      // the client has a binding to the host
	Substitute                 // the client is bound to a host that cannot take the flow
	Continued                  // the host's server has this UDP flow already, or the QUIC connection that it continues
	SamePorts                  // the SYN goes to the host of an earlier SYN with the same addresses and ports
	Redispatched               // another host has refused the flow, or has not replied
	Overruled                  // the policy's choice could not take the flow, or a path was being tested
	FailedOpen                 // this host serves the flow since it could not place it, as with a full table
	Queued                     // the flow has waited in the queue for a connection slot
	Waiting                    // the flow waits in the queue for a connection slot, and has no host yet
	Refused                    // the flow gets no host
)

// HasHost reports whether a flow with this reason has a serving host.
func (r Reason) HasHost() bool { return r != Waiting && r != Refused }

// A SYNReporter is an [Offload] that reports the SYNs which it passes on without the engine.
type SYNReporter interface {
	// TakeSYNs calls yield for each SYN that the Offload has passed on since the last call. It returns how many further
	// SYNs the Offload had no room to record. yield must not keep the pointer.
	TakeSYNs(yield func(*OffloadedSYN)) (lost uint64)
}

// An OffloadedSYN is a SYN that an [Offload] has passed on without the engine.
type OffloadedSYN struct {
	flowstate.FlowKey
	Host   string        // the name of the peer that has got it, or "" for this host
	Age    time.Duration // the time since it arrived
	ISN    uint32        // its sequence number
	Reason Reason        // ByPolicy, SamePorts or FailedOpen
}
