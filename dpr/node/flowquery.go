package node

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/loadinfo"
)

// FlowQueryStats counts flow queries. An entry host sees only a client's packets, so it queries the serving
// host to learn whether a connection still exists. A connection counts each time it is queried.
type FlowQueryStats struct {
	// Sent counts the connections about which this host queried its peers. Resolved counts those whose state a
	// peer reported, and Gone those that it reported as gone.
	Sent, Resolved, Gone uint64
	// Received counts the connections about which peers queried this host.
	Received uint64
}

// A flowQuerier queries serving hosts which redirected connections still exist, and responds to their queries.
type flowQuerier struct {
	datapath datapath.Datapath
	engine   *dpr.Engine
	call     callFunc
	log      *slog.Logger

	sent, resolved, gone, received atomic.Uint64
}

func (c *flowQuerier) stats() FlowQueryStats {
	return FlowQueryStats{Sent: c.sent.Load(), Resolved: c.resolved.Load(), Gone: c.gone.Load(), Received: c.received.Load()}
}

// callTimeout is how long a peer may take to respond. After that the engine repeats its queries.
const callTimeout = 5 * time.Second

// flowsByPeer lists flows by the peer that serves them.
type flowsByPeer map[dpr.PeerID][]dpr.FlowQuery

// flowKeys lists connections in an RPC. In JSON each is a pair of the client and the frontend, which is shorter
// than an object.
type flowKeys []dpr.FlowKey

// MarshalJSON implements json.Marshaler.
func (q flowKeys) MarshalJSON() ([]byte, error) {
	pairs := make([][2]netip.AddrPort, len(q))
	for i, key := range q {
		pairs[i] = [2]netip.AddrPort{key.Client, key.Frontend}
	}
	return json.Marshal(pairs)
}

// UnmarshalJSON implements json.Unmarshaler.
func (q *flowKeys) UnmarshalJSON(text []byte) error {
	var pairs [][2]netip.AddrPort
	err := json.Unmarshal(text, &pairs)
	*q = make(flowKeys, len(pairs))
	for i, pair := range pairs {
		(*q)[i] = dpr.FlowKey{Client: pair[0], Frontend: pair[1]}
	}
	return err
}

// queryPeer queries one peer, gives the engine the states, and returns the connections that are gone.
func (c *flowQuerier) queryPeer(ctx context.Context, m *loadinfo.Member, flows []dpr.FlowQuery) (gone flowKeys, responded bool) {
	q, states := make(flowKeys, len(flows)), []tracking.SocketState(nil)
	for i, f := range flows {
		q[i] = f.FlowKey
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	c.sent.Add(uint64(len(flows)))
	if err := c.call(ctx, m, pathFlowStates, q, &states); err != nil || len(states) != len(flows) {
		return nil, false // the engine repeats the queries
	}
	for i := range flows {
		c.engine.Control().SetSocketState(&flows[i], states[i], time.Now())
		if states[i] != tracking.Unknown {
			c.resolved.Add(1)
		}
		if states[i] == tracking.Gone {
			c.gone.Add(1)
			gone = append(gone, q[i])
		}
	}
	return gone, true
}

// shutdownCallTimeout is how long a node that stops waits for its peers.
const shutdownCallTimeout = 500 * time.Millisecond

// maxReconciled is about how many connections a peer can be queried about in that time.
const maxReconciled = 16 * maxQueryFlows

// reconcileAll finds out which redirected connections have just ended, and lets the peers do the same while
// this host can still respond. Otherwise such connections would keep the pinned state in the kernel.
func (c *flowQuerier) reconcileAll(out *cluster.Output) {
	var peers []loadinfo.Member
	for _, p := range out.Peers {
		if p.State == cluster.Alive {
			peers = append(peers, *p.Member)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), shutdownCallTimeout)
	defer cancel()
	var calls sync.WaitGroup
	for i := range peers {
		calls.Go(func() { _ = c.call(ctx, &peers[i], pathReconcile, nil, nil) }) // if that fails, more stays pinned there
	}
	c.reconcile(ctx, peers...)
	calls.Wait()
}

// reconcile queries peers about the connections that they serve for this host, and forgets those that are gone.
func (c *flowQuerier) reconcile(ctx context.Context, peers ...loadinfo.Member) {
	flows := c.listRedirected()
	var calls sync.WaitGroup
	for i := range peers {
		if id := c.engine.Control().PeerID(peers[i].ID); len(flows[id]) > 0 {
			calls.Go(func() { c.findGone(ctx, &peers[i], flows[id]) })
		}
	}
	calls.Wait()
}

// listRedirected returns the connections that each peer serves for this host, up to maxReconciled.
func (c *flowQuerier) listRedirected() flowsByPeer {
	flows := make(flowsByPeer)
	for q := range c.engine.Control().RedirectedFlows() {
		if len(flows[q.Peer]) < maxReconciled {
			flows[q.Peer] = append(flows[q.Peer], q)
		}
	}
	return flows
}

// findGone is queryPeer for any number of connections.
func (c *flowQuerier) findGone(ctx context.Context, m *loadinfo.Member, flows []dpr.FlowQuery) (gone flowKeys) {
	for chunk := range slices.Chunk(flows, maxQueryFlows) {
		more, _ := c.queryPeer(ctx, m, chunk)
		gone = append(gone, more...)
	}
	return gone
}

// maxQueryFlows limits the connections in one request. An engine never queries more at once.
const maxQueryFlows = 4096

// lookUpStates responds to a peer's flow query from this host's sockets.
func (c *flowQuerier) lookUpStates(q flowKeys) ([]tracking.SocketState, error) {
	if len(q) > maxQueryFlows {
		return nil, fmt.Errorf("%d connections: query %d at most", len(q), maxQueryFlows)
	}
	states := make([]tracking.SocketState, len(q))
	if err := c.datapath.SocketStates(q, states); err != nil {
		c.log.Warn("cannot tell a peer which connections still exist", "err", err)
		return nil, err
	}
	c.received.Add(uint64(len(q)))
	return states, nil
}
