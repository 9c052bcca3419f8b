package choice

import (
	"net/netip"
	"time"
)

// A Candidate is a host that clients may be bound to.
type Candidate struct {
	// ID is its name among the engine's peers, or empty for this host. Hash is the same on all hosts.
	ID   string
	Hash uint32
	// Usable says that its clients' new flows go there. Awaited says that it will soon be usable again, so they wait
	// for it.
	Usable, Awaited bool
}

// A Template binds a client to a host, for all its flows to a service at one frontend address. IPVS has the same word
// for it.
type Template struct {
	Service          string
	Client, Frontend netip.Addr
	// Host is a Candidate's Hash.
	Host uint32
	// Idle is the time since the client was last known to have a flow.
	Idle time.Duration
	// Provisional says that it was only used while Constraints.TemplatesUnsynced was set, so any other takes its place.
	Provisional bool
}
