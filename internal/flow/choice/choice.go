// Package choice has the values that limit which host the engine may choose for a new flow, whatever the policy says.
// Package checks derives the constraints from its verdicts. Package persist renews and copies the templates, which bind
// persistent clients to their hosts.
package choice

import (
	"net/netip"
	"time"
)

// Constraints are what the engine must know about the hosts of a service beyond their snapshot, which keeps new flows
// away from whole hosts.
type Constraints struct {
	// Failing names the hosts that cannot serve the UDP flows that they have; "" is this host. Nothing tells the
	// clients, so the policy is asked again about these flows, within about a second.
	Failing []string
	// UnservedFrontends has, by host, the addresses whose new flows that host cannot serve. If the policy chooses it, the
	// engine chooses among the others.
	UnservedFrontends map[string][]netip.Addr
	// Ejected lists the paths to ejected peers. A small share of the connections tries them, and all others avoid them.
	Ejected []PathID
	// Direct lists the clients that get the host that they dial, whatever its state. PeersAreDirect adds the peers.
	Direct         []netip.Prefix
	PeersAreDirect bool
	// TakenOver lists the frontends of unreachable hosts. No client can get the host that it dials there.
	TakenOver []netip.Addr
	// Behind says that the router cannot keep up, so the kernel serves new flows without the engine.
	Behind bool
	// Doubted lists the paths whose recent handshakes were not completed, so that some of their SYNs are served here
	// for comparison. Stalled lists those that have lost the comparison; they are tried more rarely than ejected ones.
	Doubted, Stalled []PathID
	// RelayedClients has, by host, the networks whose clients must get that host's replies through this one.
	RelayedClients map[string][]netip.Prefix
	// LocalExcluded says that this host must serve no new flow. One that no other host can serve is refused.
	LocalExcluded bool
	// Persistence is how long a client stays bound to its host after its last flow; 0 for not at all.
	Persistence time.Duration
	// QUIC says that a new UDP flow may continue the connection of another flow. It needs Persistence.
	QUIC bool
	// TemplatesUnsynced says that peers or a file may have templates that this host has yet to fetch.
	TemplatesUnsynced bool
	// Hosts are those of the snapshot, and those that have just left it. Only LocalExcluded and Persistence need them.
	Hosts []Candidate
}

// A PathID names the path to a peer, for the connections to one frontend of the service.
type PathID struct {
	Host     string
	Frontend netip.Addr
}
