// Package enginectl is the side of a dpr.Engine that only the node and the datapaths see: offloaded flows, flow
// queries to peers, persistence templates, and the counts of this host's sockets.
//
// Package dpr cannot import this one, and does not export these types. So both packages declare them as aliases of
// the same unnamed types, which makes them identical. Change dpr/control.go with them; a test of dpr does not compile
// if they differ.
package enginectl

import (
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

var (
	newEngine = tracking.Hooks.NewEngine.(func(dpr.Config, Options) (*dpr.Engine, error))
	controlOf = tracking.Hooks.ControlOf.(func(*dpr.Engine) any)
)

// New is dpr.New with options.
func New(cfg dpr.Config, opts Options) (*dpr.Engine, error) { return newEngine(cfg, opts) }

// Of returns the Control of an engine. It allocates nothing.
func Of(engine *dpr.Engine) Control { return controlOf(engine).(Control) }

// Options are the settings of an engine that dpr.Config does not have.
type Options = struct {
	// QueryPeers makes the engine query peers about redirected flows that have been idle: see
	// Control.TakeQueries and Control.SetSocketState. Leave it off if nobody sends the queries.
	QueryPeers bool
	// Offload forwards flows outside of the engine. Optional.
	Offload Offload
	// Steering brings packets to an engine without an Offload. Without it, all packets come.
	Steering Steering
}

// A Query is a flow query: it asks the peer that serves a TCP flow for the state of its socket.
type Query = struct {
	dpr.FlowKey
	// Peer serves the flow.
	Peer dpr.PeerID
	// Generation is Flow.Generation, if the flow is offloaded.
	Generation uint32
}

// Control has the methods of an engine that embedders do not need. Package dpr has the details, where it
// implements them. All may be called from several goroutines at once.
type Control interface {
	// AddFlow adds a flow that has begun without this engine.
	AddFlow(f *Flow, now time.Time) (ok bool)
	// ClaimAll claims all flows from the Steering again.
	ClaimAll()
	// UnevictableFlows returns the number of flows in the table that cannot be evicted.
	UnevictableFlows() int
	// PeerID returns the ID of the peer with this name, or 0.
	PeerID(host string) dpr.PeerID
	// Hash returns what policies see of a flow.
	Hash(proto dpr.Proto, key dpr.FlowKey) lb.Flow
	// SetConstraints tells the engine what a snapshot cannot say about the hosts of a service.
	SetConstraints(service string, c tracking.Constraints) error

	// TakeQueries appends the flow queries for peers that are new since the last call.
	TakeQueries(list []Query) []Query
	// UrgentQueries is signalled when a client waits for the response to a query.
	UrgentQueries() <-chan struct{}
	// RedirectedFlows iterates over a query for each connection that a peer serves.
	RedirectedFlows() iter.Seq[Query]
	// SetSocketState gives the engine a peer's response to a query.
	SetSocketState(q *Query, state tracking.SocketState, now time.Time)
	// SocketStates responds to a peer's queries from the flow table.
	SocketStates(flows []dpr.FlowKey, states []tracking.SocketState) error

	// SetSocketCounts says where this host's own connections of a TCP service are counted.
	SetSocketCounts(service string, counts tracking.SocketCounts) error
	// ServingGauge returns the number of connections that this host serves, by its sockets if these
	// are counted. It is as old as the last choice, Tick or RefreshCounts.
	ServingGauge(service string) lb.Gauge
	// RefreshCounts updates what ServingGauge returns.
	RefreshCounts(now time.Time)
	// OnCountChange makes the engine call f once, when a flow in its table that this host serves next begins or ends.
	OnCountChange(f *func())
	// OpenFlows returns how many of the service's flows that were redirected to the host are still open.
	OpenFlows(host, service string) int

	// TakeRescues appends the handshakes that have needed help since the last call.
	TakeRescues(list []tracking.Rescue) []tracking.Rescue
	// CompletedHandshakes returns a path's count in tracking.Counters.Completed.
	CompletedHandshakes(host, service string, frontend netip.Addr) uint32
	// TakeSamples returns how some connections have begun and ended since the last call.
	TakeSamples() []tracking.Sample

	// Templates iterates over the persistence templates of all services.
	Templates(now time.Time) iter.Seq[tracking.Template]
	// FindTemplate returns the host that a client of this host is bound to.
	FindTemplate(proto dpr.Proto, key dpr.FlowKey) (host tracking.Candidate, found bool)
	// MergeTemplate adds a template that another host has sent.
	MergeTemplate(t *tracking.Template, now time.Time)
	// RenewTemplate says that a flow is open, and who serves it.
	RenewTemplate(proto dpr.Proto, key dpr.FlowKey, host string, now time.Time)
	// ExpireTemplates removes the templates that had been idle for too long at a time.
	ExpireTemplates(at time.Time)
}
