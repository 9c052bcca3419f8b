package node

import (
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/flow/flowcount"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A standby needs room for a dead host's redirected flows beside its own. Only the owner knows how many it has, and only
// the standby knows its room. So the owner reports the number, and the standby warns as it does of any table that fills.

// A lastingCount counts, by protocol, the flows that a full table would not evict to make room for new ones.
type lastingCount struct{ tcp, udp int }

func (c *lastingCount) add(proto dpr.Proto, flows int) {
	if proto == dpr.UDP {
		c.udp += flows
	} else {
		c.tcp += flows
	}
}

// total returns the sum. The UDP flows that were added include a name server's latest lookups. So they count only as far
// as this host has lasting UDP flows at all.
func (c *lastingCount) total(usage map[flowcount.Table]flowcount.Usage) int {
	return c.tcp + min(c.udp, usage[flowcount.UDPFlows].Used)
}

// countRedirected adds the flows that this host has redirected to a peer. The table also has forged flows, and those that
// have ended. The peer does not report those as connections, so its numbers are an upper bound.
func (r *router) countRedirected(count *lastingCount, peer *reports.Member) {
	for _, s := range r.current.Load().Services {
		if reported := frontends.FindService(peer, s.Name); reported != nil && reported.Conns > 0 {
			open := max(r.engine.Control().OpenFlows(peer.ID, s.Name), 0)
			count.add(s.Proto, min(open, int(reported.Conns)))
		}
	}
}

// forwardsForPeer reports whether this host's table has the flows of a peer whose addresses it has taken over. A forecast
// would then count these flows twice as soon as that peer is back.
func (r *router) forwardsForPeer() bool {
	return slices.ContainsFunc(r.view.Load().cluster.Peers, func(p cluster.Peer) bool { return len(p.CapturedAddrs()) > 0 })
}

// findTakeoverFlows counts the flows that this host's standby would have to add to its table.
func (r *router) findTakeoverFlows(now time.Time) reports.TakeoverFlows {
	isIdle := len(r.view.Load().inUse) == 0 // An idle router must stay cheap.
	if isIdle || r.forwardsForPeer() {
		return reports.TakeoverFlows{}
	}
	members := r.table.Members(now)
	standby := status.FindStandby(members, r.standby.SharesLink)
	if standby == nil {
		return reports.TakeoverFlows{}
	}
	var count lastingCount
	for i := range members {
		// The standby has entries for the flows that it serves already.
		if peer := &members[i]; !peer.Local && peer.ID != standby.ID {
			r.countRedirected(&count, peer)
		}
	}
	flows := count.total(r.engine.Control().Usage())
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
	if inherited == 0 || r.forwardsForPeer() {
		return
	}

	var own lastingCount
	for i := range peers {
		r.countRedirected(&own, peers[i].Member)
	}
	table, isOffloaded := usage[flowcount.Offloaded]
	if !isOffloaded { // In user space, the flows that this host serves are in the same table.
		table = usage[flowcount.Flows]
		for _, s := range r.current.Load().Services {
			own.add(s.Proto, int(r.engine.Control().ServingGauge(s.Name).Load()))
		}
	}
	usage[flowcount.AfterTakeover] = flowcount.Usage{Used: own.total(usage) + inherited, Limit: table.Limit}
}

// dropGivenBack frees the room of the flows at those addresses that this host had taken over, and no longer forwards. It
// walks all flows if there is such an address.
func (r *router) dropGivenBack(addrs []netip.Addr) {
	var forwarded []netip.Addr
	r.locked(func() { // Between rounds, the view agrees with the engine.
		v := r.view.Load()
		forwarded = v.own.Addrs()
		for i := range v.cluster.Peers {
			forwarded = slices.Concat(forwarded, v.cluster.Peers[i].CapturedAddrs())
		}
	})
	givenBack := slices.DeleteFunc(slices.Clone(addrs), func(a netip.Addr) bool { return slices.Contains(forwarded, a) })
	if len(givenBack) > 0 {
		r.engine.Control().DropRedirected(givenBack)
	}
}
