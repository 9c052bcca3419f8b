package tracking

import (
	"iter"
	"net/netip"
	"sync/atomic"
	"time"
)

// An Offload carries flows outside of the engine, as a program in the kernel does. The
// engine decides about a flow once. After that it sees only those of the flow's packets
// that are fragments or need an answer from the engine. The engine keeps no entries for
// carried flows. Only the Offload does, so it may outlive the engine, and the next engine
// goes on with its flows.
//
// All methods may be called from several goroutines at once. Most are called under a
// lock of the flow table and must not call the engine.
type Offload interface {
	// Install starts to carry a flow to f.Peer, including its first packet, which goes back
	// to the device that it came from. If a flow with the same ports exists, the new one
	// goes to the same host: Carry then changes f.Peer. known says whether the flow existed
	// before, ok whether it is carried. If it is not, for lack of room or of a path to the
	// peer, it is served here.
	Install(f *Flow) (known, ok bool)
	// Find reports whether the flow with f's ends is carried: to a peer or, with UDP, to this host. It sets f's Peer,
	// State, ISN, Mark, Relayed and Answered.
	Find(f *Flow) bool
	// SetRelayed sets Relayed for a flow whose handshake is not complete.
	SetRelayed(f *Flow)
	// IsAssured reports whether this host serves a connection with f's ends, or just did, whose client has
	// acknowledged the SYN-ACK.
	IsAssured(f *Flow) bool
	// Flows iterates over the flows, in no order. One that comes or goes meanwhile may be
	// seen or not, and one that stays is seen once. It leaves out the flows of an earlier
	// engine until their hosts are known to this one.
	Flows() iter.Seq[Flow]
	// Delete stops carrying a flow, unless a new one has begun on its ports.
	Delete(f *Flow)
	// Counters returns the counters of a service's flows that the host serves. An empty
	// host is this one. The pointer stays the same for the Offload's life.
	Counters(host, service string) *Counters
}

// Counters count the flows of one service that an Offload carries to one host, or that
// peers handed to this host.
type Counters struct {
	// Live is the number of flows that no packet has ended, Open the number of all known
	// flows. They differ because packets that end a flow may be forged.
	Live, Open atomic.Int32
	// RedirectedIn is the number of connections that peers handed to this host.
	RedirectedIn atomic.Uint32
	// PortReuses is the number of connections that reused the ports of a carried flow, and went
	// to its host without asking the engine.
	PortReuses atomic.Uint32
	// QuotaUsed is the number of TCP connections that the Offload left to this host without
	// asking the engine. It may do so until Kept reaches QuotaLimit; see lb.QuotaPicker. Both may
	// wrap.
	QuotaUsed, QuotaLimit atomic.Uint32
	// Quiesced is 1 while the host must get no new connections, so that the engine sees SYNs on reused ports.
	Quiesced atomic.Uint32
	_        uint32
	// Completed counts the handshakes that were completed with the host without being relayed, by the PathIndex the
	// address that was dialled. They may wrap, and may be forged.
	Completed [NumPaths]atomic.Uint32
}

// NumPaths is how many of this host's addresses have separate counts of handshakes. Further ones share them.
const NumPaths = 8

// PathIndex returns the place in Counters.Completed for the engine's index of an address.
func PathIndex(addr uint16) uint8 { return uint8(addr % NumPaths) }

// A Flow is a flow that an Offload carries, or is about to carry.
type Flow struct {
	// Service is the service's name.
	Service string
	// Proto is the service's protocol.
	Proto Proto
	// Client is the client's address and port, Dialled the address and port that it
	// dialled.
	Client, Frontend netip.AddrPort
	// Peer serves the flow; 0 is this host.
	Peer PeerID
	// ISN is the sequence number of the client's SYN.
	ISN uint32
	// State is Embryonic, Established or Closing for TCP, UDPNew or UDPFlow for UDP.
	State FlowState
	// Age is the time since the flow entered its state, Idle the time since its last
	// packet, both to the second.
	Age, Idle time.Duration
	// Generation distinguishes the flow from later ones on the same ports.
	Generation uint32
	// Inner has the ends that the server sees. Only the serving host knows them.
	Inner FlowKey
	// Relayed says that the flow's packets take the tunnel, and its replies come back through it. Until its
	// handshake is complete, the engine sees both.
	Relayed bool
	// SeenReply says that a SYN-ACK has passed this host.
	SeenReply bool
	// Path is the flow's place in Counters.Completed.
	Path uint8
}

// SocketCounts are the counts of this host's own sockets of a service, as kept by the kernel or
// by the engine.
type SocketCounts struct {
	// Live is the number of established connections.
	Live *atomic.Int32
	// Opened is the number of connections that have been established so far; it may wrap.
	// Nil if nobody counts them.
	Opened *atomic.Uint32
}
