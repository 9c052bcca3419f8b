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
	// IsCutOff says that it is well, but that a path from this host to it is broken.
	IsCutOff bool
}

// KeepsClients reports whether the clients that are bound to a host stay there. The host may be nil.
func (c *Candidate) KeepsClients() bool {
	if c == nil {
		return false
	}
	return c.Usable || c.Awaited
}

// A Template binds a client to a host, for all its flows to one service, at any address. IPVS has the same word for it.
// The documents call it a binding.
type Template struct {
	// Client is an address, or the first one of an IPv6 /64.
	Client netip.Addr
	// Host is a Candidate's Hash.
	Host uint32
	// Version decides between two templates of one client: the higher one wins. Between equal versions, the host wins that
	// ranks higher for this client.
	//
	// A host that makes or moves a template gives it the Unix time in seconds, and at least one more than it had. So a
	// move wins even if the hosts' clocks differ, and an expired copy loses to the template of a client that has come
	// back. A host that lacks its peers' templates makes the version 0, which loses to all of theirs.
	Version uint32
	// Idle is the time since the client was last known to have a flow. It is negative while the template is dated ahead;
	// see RenewalLead. Of two copies the smaller one counts, whichever wins.
	Idle time.Duration
}

const (
	// TemplatePeriod is how often a host tells its peers what has become of templates.
	TemplatePeriod = 500 * time.Millisecond
	// quicBindingTime is how long a QUIC service that is not persistent remembers the host of a client.
	quicBindingTime = time.Minute
)

// BindingTime returns how long a client stays bound to its host after its last flow. It is 0 if the service binds no
// clients.
func (c *Constraints) BindingTime() time.Duration {
	if c.Persistence == 0 && c.QUIC {
		return quicBindingTime
	}
	return c.Persistence
}

// ListingInterval returns how often a host lists its open flows, to renew their templates.
func ListingInterval(bindingTime time.Duration) time.Duration {
	return min(bindingTime/8, 30*time.Second)
}

// RenewalLead returns by how much a renewal dates a template ahead, and so by how much a template may outlast its time.
// One part of the lead allows for a connection that ends just before the next listing. The other part is the time for
// which no further renewal is due.
func RenewalLead(bindingTime time.Duration) time.Duration {
	return ListingInterval(bindingTime) + TemplatePeriod + min(bindingTime/4, 90*time.Second)
}
