package enginectl

import (
	"iter"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A Flow describes a flow to an Offload or a Steering.
type Flow = struct {
	// FlowKey has the outer tuple, which the client sees.
	dpr.FlowKey
	// Inner has the ends that the server sees. Only the serving host knows them.
	Inner dpr.FlowKey
	// Service is the service's name.
	Service string
	// Proto is the service's protocol.
	Proto dpr.Proto
	// Peer serves the flow; 0 is this host.
	Peer dpr.PeerID
	// ISN is the sequence number of the client's SYN.
	ISN uint32
	// State is Embryonic, Established or Closing for TCP, UDPNew or UDPFlow for UDP.
	State dpr.FlowState
	// Age is the time since the flow entered its state, Idle the time since its last
	// packet, both to the second.
	Age, Idle time.Duration
	// Generation distinguishes the flow from later ones on the same ports.
	Generation uint32
	// Relayed says that the flow's packets take the tunnel, and its replies come back through it. Until its
	// handshake is complete, the engine sees both. If this host serves the flow, the engine sees the client's ACK.
	Relayed bool
	// SeenReply says that a SYN-ACK has passed this host.
	SeenReply bool
	// Path is the flow's index in tracking.Counters.Completed.
	Path uint8
}

// An Offload forwards flows outside of the engine, as a program in the kernel does. The engine decides about a flow
// once, and installs it. After that it sees only those of the flow's packets that are fragments or need a reply from
// the engine. The engine has no entries for offloaded flows. Only the Offload has, so it may outlive the engine, and the
// next engine goes on with its flows.
//
// All methods may be called from several goroutines at once. Most are called under a
// lock of the flow table and must not call the engine.
type Offload = interface {
	// Install starts to forward a flow to f.Peer, including its first packet, which goes back to the device that it came
	// from. If a flow with the same key exists, the new one goes to the same host: Install then changes f.Peer. known
	// says whether the flow existed before, ok whether it is offloaded. If it is not, for lack of room or of a path to
	// the peer, it is served here.
	Install(f *Flow) (known, ok bool)
	// Find reports whether the flow with f's key is offloaded, to a peer or to this host. It sets f's Peer,
	// State, ISN, Generation, Relayed and SeenReply.
	Find(f *Flow) bool
	// SetRelayed sets Relayed for a flow whose handshake is not complete.
	SetRelayed(f *Flow)
	// ServerISN returns the sequence number of the SYN-ACK with which this host's server has replied to the flow, while
	// the handshake is not complete.
	ServerISN(f *Flow) (isn uint32, hasReplied bool)
	// Flows iterates over the flows, in no order. One that comes or goes meanwhile may be
	// seen or not, and one that stays is seen once. It leaves out the flows of an earlier
	// engine until their hosts are known to this one.
	Flows() iter.Seq[Flow]
	// Delete removes a flow, unless a new one has begun on its ports.
	Delete(f *Flow)
	// Counters returns the counters of a service's flows that the host serves. An empty
	// host is this one. The pointer stays valid as long as the Offload, but once the peer or the service is gone,
	// others may get the counters.
	Counters(host, service string) *tracking.Counters
}

// A Steering is a kernel that serves local flows without the engine, and so shows it only some packets: those that
// may open a flow, all of the flows that the engine has claimed, and copies of the FINs and resets of the others. The
// engine gives such copies the verdict Pass, and they must not be sent again. A reset in reply to a SYN is no copy.
//
// All methods may be called from several goroutines at once. All but SocketStates are called under a lock of the
// flow table, and must not call the engine.
type Steering = interface {
	// Claim makes the packets of a flow go to the engine. f has FlowKey, Proto and Peer. If it is
	// translated it has Inner and Relayed, too, and then the server's packets are claimed as well. Claim reports whether
	// it has worked; if not, nothing is claimed.
	Claim(f Flow) bool
	// Update records for the next engine that Relayed has changed for a claimed flow.
	Update(f Flow)
	// Release undoes Claim.
	Release(f Flow)
	// HasConnection reports whether this host has a TCP connection with the key. timeWait says whether one
	// in TIME_WAIT counts.
	HasConnection(inner dpr.FlowKey, timeWait bool) bool
	// HasListener reports whether a socket of this host would get a SYN with the key, or whether that is unknown.
	HasListener(inner dpr.FlowKey) bool
	// SocketStates returns the states of this host's TCP connections.
	SocketStates(inner []dpr.FlowKey) ([]tracking.SocketState, error)
	// ShouldHold reports whether the packets of an unknown TCP flow are to be dropped for now, since it may yet
	// become known. redirected says that a peer has sent the packet here.
	ShouldHold(outer dpr.FlowKey, redirected bool) bool
}
