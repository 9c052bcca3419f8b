package dpr

import (
	"slices"
	"sync"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A routeCache gives a control.Carrier the routes of open TCP connections, and takes them back. A connection gets its route
// after a few segments, or at its first query. It loses the route at its next SYN, FIN or reset, so the engine follows each
// end as it does without a Carrier. Callers hold the lock of the entry's shard. The nil routeCache gives no routes.
//
// A route costs system calls, which is why a short connection gets none. Carrying has these costs:
//
//   - The engine judges a FIN or a reset by the last sequence number that it saw, and one that does not fit causes a
//     query. So after an upload of more than 64 KB, the entry host learns of the end a second later, or up to 15 s later
//     if the server closes slowly. In return, a blind forger must still guess that number.
//   - Only a review learns that a carried flow is busy, so the idle time in a list of flows may be up to 15 s too long.
//   - The switch to the route reorders segments once, and TCP may repeat a few.
type routeCache struct {
	carrier control.Carrier
	table   *trackedFlows

	mu          sync.Mutex
	paths, next []peerPath // as followPeers has last seen them; next is only a buffer
}

// A peerPath is what the routes of a peer's connections depend on.
type peerPath struct {
	id           PeerID
	mode         ForwardingMode
	mtu          int
	link         control.Link
	wantsReplies bool
}

// mayCarry returns the claim of a flow, unless the engine must see its segments or has more to do than a Carrier can.
func (c *routeCache) mayCarry(entry *flowtable.Entry) (claim control.Claim, ok bool) {
	v := c.table.view.Load()
	if !isClaimed(entry) || !conntrack.MayBeCarried(entry) || !v.canFind(TCP, &entry.Key) {
		return claim, false
	}
	claim = c.table.describeClaim(entry)
	if !conntrack.IsLocal(entry) {
		to := v.peer(claim.Peer)
		if to == nil || to.mode != L2 || v.foreign[entry.Key.Addr] {
			return claim, false
		}
		// Only the engine tells a client that the path is narrower than the link. A peer that has no address of the
		// client's IP version on the link is no next hop, so its connections stay with the engine, too.
		hop := c.carrier.LinkTo(to.id).For(claim.Client.Addr())
		return claim, hop.Addr.IsValid() && hop.MTU <= to.mtu
	}
	// The server's data binds a persistent client, and confirms a connection whose socket no query finds.
	usesData := entry.Renewals() > 0 || v.balancerOf(entry.Key.Service).isPersistent()
	if usesData && conntrack.StateOf(entry) == flowstate.Unconfirmed {
		return claim, false
	}
	from := v.peer(v.entryHost[entry.Key.Addr])
	isRelayed := from != nil && from.wantsReplies()
	changesOnlyAddr := claim.Inner.Client == claim.Client && claim.Inner != claim.FlowKey
	return claim, changesOnlyAddr && !isRelayed
}

// update gives a flow its route, or takes back one that it must no longer have.
func (c *routeCache) update(entry *flowtable.Entry) {
	if c == nil {
		return
	}
	if claim, ok := c.mayCarry(entry); ok {
		conntrack.SetCarried(entry)
		c.carrier.Carry(claim)
	} else {
		c.recall(entry)
	}
}

// offer is update for a flow that has no route.
func (c *routeCache) offer(entry *flowtable.Entry) {
	if entry != nil && !conntrack.IsCarried(entry) {
		c.update(entry)
	}
}

// recall takes back a flow's route, and reports whether it may have had one.
func (c *routeCache) recall(entry *flowtable.Entry) bool {
	if c == nil || !conntrack.IsCarried(entry) {
		return false
	}
	c.carrier.Recall(c.table.describeClaim(entry))
	conntrack.EndCarrying(entry)
	return true
}

// recallAt is recall if a segment may begin or end the connection.
func (c *routeCache) recallAt(entry *flowtable.Entry, h *header.Packet) bool {
	return beginsOrEnds(h) && c.recall(entry)
}

func beginsOrEnds(h *header.Packet) bool { return h.TCPFlags&(header.SYN|header.FIN|header.RST) != 0 }

// noteUnseenSegments is called before a flow's review, which would otherwise take a carried flow for idle.
func (c *routeCache) noteUnseenSegments(entry *flowtable.Entry) {
	if c != nil && conntrack.IsCarried(entry) && c.carrier.WasBusy(c.table.describeClaim(entry)) {
		conntrack.SetActive(entry)
	}
}

// trackRequest lets a flow track a segment of its client, and sees to its route.
func (c *routeCache) trackRequest(f *conntrack.TCPFlow, h *header.Packet) {
	const second = 1000
	wasCarried := c.recallAt(f.Entry, h)
	before := f.Touched()
	f.TrackRequest(h)
	switch {
	case c == nil:
	case wasCarried && conntrack.HasIgnoredEnd(f.Entry, h):
		c.queryEnd(f)
	case beginsOrEnds(h):
		conntrack.ForgetSegments(f.Entry) // or the last ACK of a short connection might earn a route
	case conntrack.CountSegment(f.Entry):
		c.update(f.Entry)
	case conntrack.HasEarnedRoute(f.Status()) && f.Touched()/second != before/second:
		c.update(f.Entry) // The flow has no route, or the kernel has dropped it. A busy flow has no query at which to try again.
	}
}

// queryEnd finds out about a FIN or a reset that is forged, or lies beyond what the kernel has carried.
func (c *routeCache) queryEnd(f *conntrack.TCPFlow) {
	if conntrack.IsLocal(f.Entry) {
		c.table.queries.addLocal(&f.Key)
	} else {
		f.Open() // The peer is queried in a second, when its server has had time to close.
	}
}

// followPeers takes back the routes that depend on a peer whose path has changed. At first these are all inherited ones.
func (c *routeCache) followPeers() {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	former := c.paths
	c.paths = c.appendPaths(c.next[:0])
	c.next = former
	if slices.Equal(former, c.paths) {
		return
	}
	isUnchanged := map[PeerID]bool{}
	for _, p := range former {
		isUnchanged[p.id] = slices.Contains(c.paths, p)
	}
	for seen := range c.table.All() {
		if !conntrack.IsCarried(&seen) || isUnchanged[c.peerOf(&seen)] {
			continue
		}
		shard, entry := c.table.Find(&seen.Key)
		if entry != nil {
			c.recall(entry)
		}
		shard.Unlock()
	}
}

func (c *routeCache) appendPaths(paths []peerPath) []peerPath {
	v := c.table.view.Load()
	for slot := range v.peers {
		if p := &v.peers[slot]; p.id != NoPeer {
			paths = append(paths, peerPath{id: p.id, mode: p.mode, mtu: p.mtu, link: c.carrier.LinkTo(p.id), wantsReplies: p.wantsReplies()})
		}
	}
	return paths
}

// peerOf returns the other host that a claimed flow passes.
func (c *routeCache) peerOf(entry *flowtable.Entry) PeerID {
	if conntrack.IsLocal(entry) {
		return c.table.view.Load().entryHost[entry.Key.Addr]
	}
	return conntrack.HostOf(entry)
}
