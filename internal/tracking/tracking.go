// Package tracking is the side of a dpr.Engine that only the node and the datapaths see: flows
// that a kernel carries, questions to peers about flows, and the counts of this host's sockets.
//
// Package dpr imports this one, so the engine and its configuration cannot be named here. They
// pass as values of type any, through the hooks that dpr sets.
package tracking

import (
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Options are the settings of an engine that dpr.Config does not have.
type Options struct {
	// QueryPeers makes the engine ask peers about redirected flows that have been silent: see
	// Control.TakeQueries and Control.SetSocketState. Leave it off if nobody takes the questions.
	QueryPeers bool
	// Offload carries flows outside of the engine. Optional.
	Offload Offload
	// Steering brings packets to an engine without an Offload. Without it, all packets come.
	Steering Steering
}

// Control has the methods of an engine that embedders do not need. They are documented where
// package dpr implements them. All may be called from several goroutines at once.
type Control interface {
	// AddFlow adds a flow that has begun without this engine.
	AddFlow(f *Flow, now time.Time) (ok bool)
	// ClaimAll claims all flows from the Steering again.
	ClaimAll()
	// SocketStates answers a peer's questions from the flow table.
	SocketStates(flows []Query, lives []SocketState) error
	// ServedCounts returns the counts of a service's flows in the table that this host serves.
	ServedCounts(service string) SocketCounts
	// UnevictableFlows returns the number of flows in the table that cannot be evicted.
	UnevictableFlows() int
	// TakeQueries appends the questions for peers that are new since the last call.
	TakeQueries(list []Query) []Query
	// UrgentQueries is signalled when a client waits for the response to a question.
	UrgentQueries() <-chan struct{}
	// TakeRescues appends the handshakes that have needed help since the last call.
	TakeRescues(list []Rescue) []Rescue
	// CompletedHandshakes returns a path's count in Counters.Completed.
	CompletedHandshakes(host, service string, frontend netip.Addr) uint32
	// RedirectedFlows iterates over questions about all connections that peers serve.
	RedirectedFlows() iter.Seq[Query]
	// SetSocketState tells the engine how a peer answered a question.
	SetSocketState(q *Query, life SocketState, now time.Time)
	// SetSocketCounts says where this host's own connections of a TCP service are counted.
	SetSocketCounts(service string, s SocketCounts) error
	// SetConstraints tells the engine what a snapshot cannot say about the hosts of a service.
	SetConstraints(service string, verdicts Constraints) error
	// Templates iterates over the templates of all services.
	Templates(now time.Time) iter.Seq[Template]
	// FindTemplate returns the host that a client of this host is bound to.
	FindTemplate(proto Proto, ends FlowKey) (host Candidate, found bool)
	// MergeTemplate adds a template that another host has sent.
	MergeTemplate(t *Template, now time.Time)
	// RenewTemplate says that a flow is open, and who serves it.
	RenewTemplate(proto Proto, ends FlowKey, host string, now time.Time)
	// ExpireTemplates removes the templates that had been idle for too long at a time.
	ExpireTemplates(at time.Time)
	// TakeSamples returns how some connections have begun and ended since the last call.
	TakeSamples() []Sample
	// OpenFlows returns how many of the service's flows that were handed to the host are still open.
	OpenFlows(host, service string) int
	// PeerID returns the ID of the peer with this name, or 0.
	PeerID(host string) PeerID
	// ServingGauge returns the number of connections that this host serves, by its sockets if these
	// are counted. It is as old as the last choice, Tick or Count.
	ServingGauge(service string) lb.Gauge
	// OnCountChange makes the engine call f once, when a flow in its table that this host serves next begins or ends.
	OnCountChange(f *func())
	// RefreshCounts updates the counts of the connections that this host serves.
	RefreshCounts(now time.Time)
	// Hash returns what policies see of a flow.
	Hash(proto Proto, client, dialled netip.AddrPort) lb.Flow
}

// Hooks are set by package dpr when it is initialised. Use them through New and Of.
var Hooks struct {
	New func(cfg any, opts Options) (engine any, err error)
	Of  func(engine any) Control
}

// New is dpr.New with options. E must be *dpr.Engine, and cfg a dpr.Config.
func New[E any](cfg any, opts Options) (E, error) {
	engine, err := Hooks.New(cfg, opts)
	return engine.(E), err
}

// Of returns the Control of a *dpr.Engine. It allocates nothing.
func Of(engine interface{ Tick(time.Time) }) Control { return Hooks.Of(engine) }
