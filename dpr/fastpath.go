package dpr

import (
	"math"
	"slices"
	"sync"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/watermark"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A fastPathCache decides which open TCP connections are on the fast path, where nftables forwards their segments
// without the engine. It tells that to a control.Carrier, which changes nftables' sets. Each change costs system calls,
// so a connection gets on the fast path only after six segments of its client, or at its first query. It leaves the
// fast path at its next SYN, FIN or reset, so the engine tracks each connection's end as it does without a Carrier.
//
// Example: h1 has redirected A's connection to h2, by h2's MAC address.
//
//	A's first segments    pass the engines of h1 and h2, which then put the connection on their fast paths
//	A's later segments    h1's nftables forwards them to h2, whose nftables rewrites their destination
//	the server's replies  h2's nftables gives them h1's address
//	A's FIN               passes both engines, which take the connection off their fast paths
//
// The fast path has these costs:
//
//   - The engine accepts a client's FIN or reset only within 64 KB of the last sequence number that it saw. For any
//     other, it queries the serving host. So after an upload of more than 64 KB, the entry host learns of the end a
//     second later, or up to 15 s later if the server closes slowly. In return, an attacker who cannot see the
//     connection must still guess that number.
//   - The engine learns that a flow on the fast path is busy only at the flow's timeout check. So the idle time in a
//     list of flows may be up to 15 s too long.
//   - Segments on the fast path may overtake the last ones that pass the engine, and TCP may then retransmit a few.
//
// Callers hold the lock of the entry's shard. A nil fastPathCache puts no flow on the fast path.
type fastPathCache struct {
	carrier control.Carrier
	local   control.LocalCarrier // the carrier again if the engine has no Steering, and otherwise nil
	table   *trackedFlows

	mu          sync.Mutex
	paths, next []peerPath // the peers' paths at the last call of followPeers; next is only a buffer
}

// A peerPath has the facts about a peer that decide whether and how the fast path forwards its connections. If they
// change, those connections must leave the fast path.
type peerPath struct {
	id           PeerID
	mode         ForwardingMode
	mtu          int
	link         control.Link
	wantsReplies bool
}

// setLocalCarrier sets the fast path for the connections that this host serves, or removes it if c is nil. It does
// nothing in an engine with a Steering, whose fast path is Config.Control.Carrier, or with an Offload, which needs
// none. The engine must be processing no packets.
func (e *Engine) setLocalCarrier(c control.LocalCarrier) {
	if e.hasSteering || e.hasOffload {
		return
	}
	t := e.table
	if former := t.fastPath.Swap(nil); former != nil { // This is the fast path of an earlier Router.
		former.recallAll(func(*flowtable.Entry) bool { return true })
	}
	if c != nil {
		t.fastPath.Store(&fastPathCache{carrier: c, local: c, table: t})
	}
	t.reschedule()
}

// isLocal reports whether the fast path is a control.LocalCarrier, which forwards only the connections that this host
// serves, and can look up their sockets. An engine without a Steering may have one.
func (c *fastPathCache) isLocal() bool { return c != nil && c.local != nil }

// passesEngine reports whether the engine gets a flow's segments while the flow is not on the fast path. With a
// Steering it gets only those of claimed flows, so other flows need no fast path.
func (c *fastPathCache) passesEngine(entry *flowtable.Entry) bool {
	return c.local != nil || isClaimed(entry)
}

// findsSocket reports whether the engine must look up a flow's socket through a control.LocalCarrier, to learn whether
// the connection has ended. That holds for each connection that this host serves, whether or not it is on the fast path
// now. After a flow has left the fast path, the sequence number that the engine expects may be outdated, so the engine
// cannot tell whether a client's reset is valid.
func (c *fastPathCache) findsSocket(entry *flowtable.Entry) bool {
	return c.isLocal() && conntrack.IsLocal(entry) && conntrack.IsConnected(conntrack.StateOf(entry))
}

// has reports whether a flow may be on the kernel's fast path.
func (c *fastPathCache) has(entry *flowtable.Entry) bool {
	return c != nil && conntrack.IsOnFastPath(entry) && c.passesEngine(entry)
}

// mayUseFastPath reports whether a flow may be on the fast path, and if so returns the Claim that describes it to the
// Carrier. A flow may not if the engine must see its segments. Nor may it if they need something that nftables cannot
// do, such as the tunnel or another client port.
func (c *fastPathCache) mayUseFastPath(entry *flowtable.Entry) (claim control.Claim, ok bool) {
	v := c.table.view.Load()
	if !c.passesEngine(entry) || !conntrack.MayUseFastPath(entry) || !v.canFind(TCP, &entry.Key) {
		return claim, false
	}
	claim = c.table.describeClaim(entry)
	if !conntrack.IsLocal(entry) {
		to := v.peer(claim.Peer)
		if to == nil || to.mode != L2 || v.foreign[entry.Key.Addr] {
			return claim, false
		}
		// If the path to the peer has a lower MTU than the link, only the engine sends clients the ICMP error that says
		// so. And nftables can forward to a peer only by an address that the peer has on the link, in the client's IP
		// version. In both cases the connection stays with the engine.
		hop := c.carrier.LinkTo(to.id).For(claim.Client.Addr())
		return claim, hop.Addr.IsValid() && hop.MTU <= to.mtu
	}
	// The engine may have to see the server's first data in a connection that is not confirmed yet. With sticky
	// sessions, that data binds the client to this host. And if the flow has had a timeout check (Renewals) without
	// being confirmed, no lookup finds its socket, so only that data can confirm it.
	usesData := entry.Renewals() > 0 || v.balancerOf(entry.Key.Service).isPersistent()
	if usesData && conntrack.StateOf(entry) == flowstate.Unconfirmed {
		return claim, false
	}
	if !isClaimed(entry) { // This host serves the flow without translation, so the kernel only lets it pass.
		return claim, true
	}
	from := v.peer(v.entryHost[entry.Key.Addr])
	isRelayed := from != nil && from.wantsReplies()
	changesOnlyAddr := claim.Inner.Client == claim.Client && claim.Inner != claim.FlowKey
	return claim, changesOnlyAddr && !isRelayed
}

// update puts a flow on the fast path if it may use it, and otherwise takes it off.
func (c *fastPathCache) update(entry *flowtable.Entry) {
	if c == nil {
		return
	}
	if claim, ok := c.mayUseFastPath(entry); ok {
		conntrack.SetOnFastPath(entry)
		c.carrier.Carry(claim)
	} else {
		c.recall(entry)
	}
}

// tryAdd puts a flow on the fast path if it may use it, and is not there yet. entry may be nil.
func (c *fastPathCache) tryAdd(entry *flowtable.Entry) {
	if entry != nil && !c.has(entry) {
		c.update(entry)
	}
}

// recall takes a flow off the fast path, and reports whether the flow may have been on it.
func (c *fastPathCache) recall(entry *flowtable.Entry) bool {
	if !c.has(entry) {
		return false
	}
	c.carrier.Recall(c.table.describeClaim(entry))
	conntrack.LeaveFastPath(entry)
	return true
}

// recallAt takes a flow off the fast path if the segment h is a SYN, FIN or reset, and reports whether it has done so.
func (c *fastPathCache) recallAt(entry *flowtable.Entry, h *header.Packet) bool {
	return beginsOrEnds(h) && c.recall(entry)
}

func beginsOrEnds(h *header.Packet) bool { return h.TCPFlags&(header.SYN|header.FIN|header.RST) != 0 }

// noteUnseenSegments marks a flow as active if the fast path has forwarded a segment of it in the last 15 s. It is
// called before the flow's timeout check, which would otherwise take the flow for idle, since the engine sees no such
// segments.
func (c *fastPathCache) noteUnseenSegments(entry *flowtable.Entry) {
	if c.has(entry) && c.carrier.WasBusy(c.table.describeClaim(entry)) {
		conntrack.SetActive(entry)
	}
}

// trackRequest updates a TCP flow's state by a segment of its client, and puts the flow on the fast path or takes it
// off.
func (c *fastPathCache) trackRequest(f *conntrack.TCPFlow, h *header.Packet, arrival watermark.Batch) {
	const second = 1000
	wasOnFastPath := c.recallAt(f.Entry, h)
	c.countAgain(f, h)
	before := f.Touched()
	f.TrackRequest(h)
	switch {
	case c == nil:
	case wasOnFastPath && conntrack.HasIgnoredEnd(f.Entry, h):
		c.queryEnd(f, arrival)
	case h.TCPFlags&header.RST != 0 && c.findsSocket(f.Entry):
		// The engine has ignored the reset for its sequence number. But the number that it expects may be outdated, if
		// a FIN has just taken the flow off the fast path. So a lookup of the socket decides.
		c.table.queries.offerLocal(&f.Key, arrival, maxQueries)
	case beginsOrEnds(h):
		// The count of segments starts again. Otherwise the last ACK of a short connection might put it on the fast
		// path.
		conntrack.ForgetSegments(f.Entry)
	case conntrack.CountSegment(f.Entry):
		c.update(f.Entry)
	case conntrack.HasEarnedFastPath(f.Status()) && f.Touched()/second != before/second:
		// The flow has had enough segments for the fast path, yet they still reach the engine: it could not be added,
		// or the kernel has dropped it. So the engine tries again once a second. A query would do that, too, but an
		// established flow gets no queries while it is busy.
		c.update(f.Entry)
	}
}

// trackReply updates a TCP flow's state by a segment of its server on this host. A SYN-ACK, FIN or reset takes the flow
// off the fast path.
func (c *fastPathCache) trackReply(f *conntrack.TCPFlow, h *header.Packet, arrival watermark.Batch) {
	c.recallAt(f.Entry, h)
	c.countAgain(f, h)
	isReset := h.TCPFlags&header.RST != 0 && c.findsSocket(f.Entry)
	f.TrackReply(h)
	if isReset && !conntrack.IsSocketGone(f.Entry) {
		// The reset may only answer a forged segment, as it does if the server is behind NAT. So a lookup of the socket
		// decides whether the connection has ended.
		c.table.queries.offerLocal(&f.Key, arrival, maxQueries)
	}
}

// countAgain makes a flow count as load again if a further segment shows that its connection is still open.
// applySocketState stops counting a flow whose client may have reset it, if no lookup can see the server's socket.
func (c *fastPathCache) countAgain(f *conntrack.TCPFlow, h *header.Packet) {
	if c.isLocal() && !beginsOrEnds(h) && conntrack.MayHaveEndedUnseen(f.Entry) {
		f.CountAgain()
	}
}

// queryEnd has the serving host asked whether a connection has ended. It is called when the engine has ignored a
// client's FIN or reset for its sequence number. That segment may be forged. But it may also be real, since the engine
// has not seen the data that the fast path has forwarded.
func (c *fastPathCache) queryEnd(f *conntrack.TCPFlow, arrival watermark.Batch) {
	if conntrack.IsLocal(f.Entry) {
		// This needs no limit: a flow is queued only once per tick, and only if it was on the fast path.
		c.table.queries.offerLocal(&f.Key, arrival, math.MaxInt)
	} else {
		// This makes the flow Unconfirmed. So the peer is queried in a second, when its server has had time to close.
		f.Open()
	}
}

// followPeers takes connections off the fast path if the path to their peer has changed since the last call, as by a
// new mode or MTU. At first no path is known, so this also takes off the connections that an earlier router has left
// there.
func (c *fastPathCache) followPeers() {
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
	c.recallAll(func(entry *flowtable.Entry) bool { return isClaimed(entry) && !isUnchanged[c.peerOf(entry)] })
}

// recallAll takes the flows that match off the fast path. The caller holds no shard's lock.
func (c *fastPathCache) recallAll(matches func(*flowtable.Entry) bool) {
	for seen := range c.table.All() {
		if !c.has(&seen) || !matches(&seen) {
			continue
		}
		shard, entry := c.table.Find(&seen.Key)
		if entry != nil {
			c.recall(entry)
		}
		shard.Unlock()
	}
}

func (c *fastPathCache) appendPaths(paths []peerPath) []peerPath {
	v := c.table.view.Load()
	for index := range v.peers {
		if p := &v.peers[index]; p.id != NoPeer {
			paths = append(paths, peerPath{id: p.id, mode: p.mode, mtu: p.mtu, link: c.carrier.LinkTo(p.id), wantsReplies: p.wantsReplies()})
		}
	}
	return paths
}

// peerOf returns the other host that takes part in a claimed flow: the entry host if this host serves the flow, and
// otherwise the serving host.
func (c *fastPathCache) peerOf(entry *flowtable.Entry) PeerID {
	if conntrack.IsLocal(entry) {
		return c.table.view.Load().entryHost[entry.Key.Addr]
	}
	return conntrack.HostOf(entry)
}
