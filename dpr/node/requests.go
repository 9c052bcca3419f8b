package node

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/rpc"
)

// syncTimeout is how long one sync may take, apart from its travel time. Ten thousand connections take a tenth of a second.
const syncTimeout = 2 * time.Second

// travelTime returns how much longer a call may take because of the way to a peer.
func (n *router) travelTime(peer string) time.Duration {
	return rpc.TravelTime(n.prober.Results().Allowance(peer))
}

// startRequests starts the I/O that the state machine has requested. Each result becomes an event.
func (l *loop) startRequests() {
	out := l.view.Load().cluster
	var held flowsync.Keys
	asksForFlows := func(r cluster.Request) bool { return r.Kind == cluster.Sync && len(r.Addrs) > 0 }
	if slices.ContainsFunc(l.pendingRequests, asksForFlows) {
		held = l.flows.Held(out.Hold)
	}
	for _, r := range l.pendingRequests {
		host := reports.Member{ID: r.Peer, Node: r.Node}
		if p := out.Peer(r.Peer); p != nil && p.Node == r.Node {
			host = *p.Member
		}
		var flows []dpr.FlowQuery
		if r.Kind == cluster.QueryFlows {
			flows = l.flows.TakeQueries(r.Peer)
		}
		l.calls.Go(l.ctx, func() {
			result := l.performRequest(l.ctx, r, &host, flows, held)
			_ = l.inbox.post(l.ctx, result) // It fails only when the loop has ended.
		})
	}
	l.pendingRequests = nil
}

// performRequest makes a request, and returns its result. flows are those of QueryFlows, and held those of Sync.
func (n *router) performRequest(ctx context.Context, r cluster.Request, host *reports.Member, flows []dpr.FlowQuery, held flowsync.Keys) cluster.Event {
	e := cluster.Event{Request: r}
	switch r.Kind {
	case cluster.Ping:
		ctx, cancel := context.WithTimeout(ctx, n.cfg.Period/2+n.prober.Results().Allowance(r.Peer))
		defer cancel()
		e.OK, e.Refused = n.channel.Ping(ctx, r.Node)
	case cluster.PingGateway:
		e.OK = !n.host.Network.IsIsolated(ctx)
	case cluster.ProbeAddrs:
		host.Frontends = r.Addrs
		e.FreeAddrs, e.OK = n.standby.ProbeAddrs(ctx, n.view.Load().own, *host)
	case cluster.Sync:
		var response syncResponse
		response, e.OK = n.syncWith(ctx, host, r.Addrs, held)
		e.Records = response.Records
		e.Hears = response.Hears
		if e.OK {
			n.templates.Fetch(ctx, targetOf(host), r.Addrs)
		}
	case cluster.QueryFlows:
		_, e.OK = n.flows.Query(ctx, targetOf(host), flows)
	case cluster.FetchHoldings:
		e.OK = n.caller.fetchHoldings(ctx, targetOf(host))
	case cluster.Verify:
		_, keepsFailing := n.view.Load().cluster.Unverified[host.ID]
		e.OK, e.Refused, e.Pinned = n.caller.confirm(ctx, targetOf(host), r.Report.Incarnation, keepsFailing)
	}
	return e
}

// syncWith exchanges records with a peer, and gives the engine the flows that it serves for the frontends.
func (n *router) syncWith(ctx context.Context, host *reports.Member, frontends []netip.Addr, held flowsync.Keys) (response syncResponse, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout+n.travelTime(host.ID))
	defer cancel()
	records := n.view.Load().cluster.SyncRecords(time.Now())
	request := syncRequest{frontends, held, records}
	if n.channel.Call(ctx, targetOf(host), pathSync, request, &response) != nil {
		return syncResponse{}, false
	}
	if len(frontends) == 0 {
		return response, true
	}
	n.mu.Lock() // so that the kernel knows each peer that the engine knows
	defer n.mu.Unlock()
	return response, n.flows.Install(host.ID, response.Flows, frontends)
}
