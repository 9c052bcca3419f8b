package tracking

import (
	"net/netip"
	"time"
)

// A Candidate is a host that clients may be bound to.
type Candidate struct {
	// ID is its name among the engine's peers, or empty for this host. Hash is the same on all hosts.
	ID   string
	Hash uint32
	// Usable says that its clients go there. Awaited says that they wait for it while they cannot.
	Usable, Awaited bool
}

// A Template binds a client to a host, for all flows of a service that it dials at one address. IPVS has the
// same word for it.
type Template struct {
	Service          string
	Client, Frontend netip.Addr
	// Host is a Candidate's Hash.
	Host uint32
	// Idle is the time since the client was last known to have a flow.
	Idle time.Duration
	// Provisional says that it was made while the Verdicts were Unsure, so that any other takes its place.
	Provisional bool
}
