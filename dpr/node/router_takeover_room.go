package node

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A standby needs room for a dead host's redirected flows beside its own. Only the owner knows how many it has, and only
// the standby knows its room. So the owner reports the number, and the standby warns as it does of any table that fills.

// countLasting returns how many of the flows that this host has redirected to a peer would not give way. The table also has
// finished lookups and forged flows. The peer does not report those as connections, so its numbers are an upper bound.
func (r *router) countLasting(peer *reports.Member) (n int) {
	for _, s := range r.current.Load().Services {
		if reported := frontends.FindService(peer, s.Name); reported != nil && reported.Conns > 0 {
			n += min(max(r.engine.Control().OpenFlows(peer.ID, s.Name), 0), int(reported.Conns))
		}
	}
	return n
}

// findTakeoverFlows counts the flows that this host's standby would have to add to its table.
func (r *router) findTakeoverFlows(now time.Time) reports.TakeoverFlows {
	if len(r.view.Load().inUse) == 0 { // An idle router must stay cheap.
		return reports.TakeoverFlows{}
	}
	members := r.table.Members(now)
	standby := status.FindStandby(members, r.standby.SharesLink)
	if standby == nil {
		return reports.TakeoverFlows{}
	}
	flows := 0
	for i := range members {
		// The standby has entries for the flows that it serves already.
		if peer := &members[i]; !peer.Local && peer.ID != standby.ID {
			flows += r.countLasting(peer)
		}
	}
	if flows == 0 {
		return reports.TakeoverFlows{}
	}
	return reports.TakeoverFlows{Standby: reports.HashHost(standby.ID), Count: uint32(flows)}
}

// addTakeoverUsage adds flowcount.AfterTakeover to the usage of the tables, for the peer that would add the most flows.
func (r *router) addTakeoverUsage(usage map[flowcount.Table]flowcount.Usage) {
	self := reports.HashHost(r.cfg.ID)
	peers := r.view.Load().cluster.Peers
	inherited := 0
	for i := range peers {
		// The flows of a peer that is silent may be in the table already.
		if p := &peers[i]; p.State == cluster.Alive && p.TakeoverFlows.Standby == self {
			inherited = max(inherited, int(p.TakeoverFlows.Count))
		}
	}
	if inherited == 0 {
		return
	}

	own := 0
	for i := range peers {
		own += r.countLasting(peers[i].Member)
	}
	table, isOffloaded := usage[flowcount.Offloaded]
	if !isOffloaded { // In user space, the flows that this host serves are in the same table.
		table = usage[flowcount.Flows]
		for _, s := range r.current.Load().Services {
			own += int(r.engine.Control().ServingGauge(s.Name).Load())
		}
	}
	usage[flowcount.AfterTakeover] = flowcount.Usage{Used: own + inherited, Limit: table.Limit}
}

// dropGivenBack frees the room of the flows at the addresses that this host had taken over, and no longer forwards.
func (l *loop) dropGivenBack(was, p *cluster.Peer) {
	captured := p.CapturedAddrs()
	givenBack := slices.DeleteFunc(was.CapturedAddrs(), func(a netip.Addr) bool { return slices.Contains(captured, a) })
	if len(givenBack) > 0 {
		l.calls.Go(l.ctx, func() { l.engine.Control().DropRedirected(givenBack) })
	}
}
