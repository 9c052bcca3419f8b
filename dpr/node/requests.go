package node

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/flowsync"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
)

const (
	// syncTimeout is how long one sync may take. Ten thousand connections take a tenth of a second.
	syncTimeout = 2 * time.Second
	// verifyRetryInterval is the retry interval for a host that does not confirm its report. It may not have heard of
	// this one yet.
	verifyRetryInterval = 100 * time.Millisecond
)

// startRequests starts the I/O that the state machine has requested. Each result becomes an event.
func (l *loop) startRequests() {
	out := l.view.Load().cluster
	var held flowsync.Keys
	if slices.ContainsFunc(l.pendingRequests, func(r cluster.Request) bool { return r.Kind == cluster.Sync && len(r.Addrs) > 0 }) {
		held = l.flows.Held(out.Hold)
	}
	for _, r := range l.pendingRequests {
		host := loadinfo.Member{ID: r.Peer, Node: r.Node}
		if p := out.Peer(r.Peer); p != nil && p.Node == r.Node {
			host = *p.Member
		}
		var flows []dpr.FlowQuery
		if r.Kind == cluster.QueryFlows {
			flows = l.flows.TakeQueries(r.Peer)
		}
		l.calls.Go(func() { _ = l.postEvent(l.ctx, l.performRequest(l.ctx, r, &host, flows, held)) }) // it fails when the loop has ended
	}
	l.pendingRequests = nil
}

// performRequest makes a request, and returns its result. flows are those of QueryFlows, and held those of Sync.
func (n *router) performRequest(ctx context.Context, r cluster.Request, host *loadinfo.Member, flows []dpr.FlowQuery, held flowsync.Keys) cluster.Event {
	e := cluster.Event{Request: r}
	switch r.Kind {
	case cluster.Ping:
		e.OK, e.Refused = n.ping(ctx, r.Node)
	case cluster.PingGateway:
		e.OK = !n.host.Network.IsIsolated(ctx)
	case cluster.ProbeAddrs:
		host.Frontends = r.Addrs
		e.FreeAddrs, e.OK = n.probeAddrs(ctx, *host)
	case cluster.Sync:
		e.Records, e.OK = n.syncWith(ctx, host, r.Addrs, held)
		if e.OK {
			n.templates.Fetch(ctx, targetOf(host), r.Addrs)
		}
	case cluster.QueryFlows:
		_, e.OK = n.flows.Query(ctx, targetOf(host), flows)
	case cluster.FetchHoldings:
		e.OK = n.fetchHoldings(ctx, host)
	case cluster.Verify:
		pinned, err := n.verify(ctx, host, r.Report.Incarnation)
		e.OK, e.Refused, e.Pinned = err == nil, errors.Is(err, errOtherIncarnation), pinned
		if err != nil && ctx.Err() == nil {
			n.logUnverified(host, err)
		}
	}
	return e
}

// ping connects to a host's control channel. It needs a new connection: on an existing one, it takes minutes
// to tell a hung router from a dead host.
func (n *router) ping(ctx context.Context, node netip.AddrPort) (responded, refused bool) {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Period/2)
	defer cancel()
	conn, err := n.host.Dial(ctx, node)
	if err == nil {
		conn.Close()
	}
	refused = errors.Is(err, syscall.ECONNREFUSED)
	return err == nil || refused || errors.Is(err, syscall.ECONNRESET), refused // a router resets some during a flood
}

var errOtherIncarnation = errors.New("the report is from a different run of that host's router")

// verify checks with a host that its router has the incarnation. If it has not, or does not respond, the call
// lasts until its timeout, which limits how often a false report is checked.
func (n *router) verify(ctx context.Context, host *loadinfo.Member, incarnation uint64) (pinned bool, why error) {
	ctx, cancel := context.WithTimeout(ctx, joinPeriods*n.cfg.Period)
	defer cancel()
	for ctx.Err() == nil {
		var response incarnationResponse
		switch err := n.channel.Call(ctx, targetOf(host), pathIncarnation, nil, &response); {
		case err == nil && response.Incarnation == incarnation:
			return response.Pinned, nil
		case err == nil:
			why = errOtherIncarnation
			<-ctx.Done()
		default:
			why = cmp.Or(why, err) // keep the first error: the last may be just the timeout
			cadence.Sleep(ctx, verifyRetryInterval)
		}
	}
	return false, cmp.Or(why, ctx.Err())
}

// logUnverified warns of a report that was not confirmed, at most once a minute.
func (n *router) logUnverified(host *loadinfo.Member, why error) {
	now, last := time.Now(), n.warnedUnverified.Load()
	isRecent := last != nil && now.Sub(*last) < time.Minute
	if isRecent || !n.warnedUnverified.CompareAndSwap(last, &now) {
		return
	}
	if other := n.table.HostAt(host.Node); other != "" && other != host.ID {
		n.cfg.Logger.Warn("two hosts report from one node address: give each its own", "hosts", []string{other, host.ID}, "node", host.Node)
		return
	}
	n.cfg.Logger.Warn("a host has not confirmed its report, so it gets no connections: is that TCP port reachable, and do this host's reports reach it?",
		"host", host.ID, "node", host.Node, "err", why)
}

// fetchHoldings fetches the list of objects that a host's report refers to.
func (n *router) fetchHoldings(ctx context.Context, host *loadinfo.Member) (ok bool) {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	var holdings loadinfo.Holdings
	if n.channel.Call(ctx, targetOf(host), pathHoldings, struct{}{}, &holdings) != nil {
		return false
	}
	n.table.SetHoldings(host.ID, holdings)
	return true
}

// syncWith exchanges records with a peer, and gives the engine the flows that it serves for the frontends.
func (n *router) syncWith(ctx context.Context, host *loadinfo.Member, frontends []netip.Addr, held flowsync.Keys) (records []cluster.Record, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	var response syncResponse
	if n.channel.Call(ctx, targetOf(host), pathSync, syncRequest{frontends, held, n.view.Load().cluster.SyncRecords(time.Now())}, &response) != nil {
		return nil, false
	}
	if len(response.Flows) == 0 {
		return limitRecords(response.Records), true
	}
	n.mu.Lock() // so that the kernel knows each peer that the engine knows
	defer n.mu.Unlock()
	return limitRecords(response.Records), n.flows.Install(host.ID, response.Flows, frontends)
}

// limitRecords bounds the work that a peer can cause.
func limitRecords(list []cluster.Record) []cluster.Record { return list[:min(len(list), maxPeers)] }
