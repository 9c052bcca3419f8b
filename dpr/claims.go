package dpr

import (
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
)

// claims tells a Steering which flows' packets it must send to the engine: those of the flows that are redirected to a
// peer, or translated on this host. The kernel delivers all other flows to this host's server by itself.
type claims struct {
	steering control.Steering
	table    *trackedFlows
}

func isClaimed(entry *flowtable.Entry) bool {
	return conntrack.NeedsEngine(conntrack.HostOf(entry), entry.Flags())
}

// add tells the kernel to send all packets of a flow to the engine, and reports whether that has worked. The caller has
// locked the flow's shard of the flow table. add unlocks the shard for other flows while it waits for the kernel.
func (c *claims) add(shard *flowtable.Shard, key *flowtable.Key, claim control.Claim) (ok bool) {
	shard.Await(key, func() { ok = c.steering.Claim(claim) })
	return ok
}

// update records in the kernel whether a flow's replies now return through the tunnel, so that the next router can
// restore that. It does nothing for a flow that is not claimed, since the kernel keeps no record of such a flow.
func (c *claims) update(j *job, entry *flowtable.Entry) {
	if isClaimed(entry) {
		claim := c.table.describeClaim(entry)
		j.await(func() { c.steering.Update(claim) })
	}
}

func (c *claims) release(claim control.Claim) { c.steering.Release(claim) }

// renew records in the kernel that the idle timeout of a claimed UDP flow has restarted, so that the next router knows
// how long the flow has left. It does nothing for other flows.
func (c *claims) renew(entry *flowtable.Entry) {
	if state := conntrack.StateOf(entry); conntrack.IsUDP(state) && isClaimed(entry) {
		c.steering.Renew(c.table.view.Load().outerTuple(&entry.Key), state)
	}
}

func (c *claims) addAll() {
	for seen := range c.table.All() {
		if conntrack.StateOf(&seen) == flowstate.Fragment || !isClaimed(&seen) {
			continue
		}
		shard, entry := c.table.Find(&seen.Key)
		if entry != nil && isClaimed(entry) {
			// A failure is ignored: the flow then breaks, and the engine has no other way to get its packets.
			c.add(shard, &seen.Key, c.table.describeClaim(entry))
			c.renew(entry)
			c.table.fastPath.Load().update(entry)
		}
		shard.Unlock()
	}
}

// describeClaim returns the Claim that describes an entry's flow to the kernel. The caller has locked the entry's shard.
func (t *trackedFlows) describeClaim(entry *flowtable.Entry) control.Claim {
	start := flowtable.Start{Class: entry.Class(), Flags: entry.Flags(), Peer: uint32(conntrack.HostOf(entry))}
	return t.view.Load().claimOf(&entry.Key, t.SecondKey(entry), &start)
}

func (v *view) claimOf(key, inner *flowtable.Key, s *flowtable.Start) control.Claim {
	outer := v.outerTuple(key)
	f := control.Claim{Proto: TCP, FlowKey: outer, Peer: PeerID(s.Peer)}
	if conntrack.IsUDP(flowstate.State(s.Class)) {
		f.Proto = UDP
	}
	if s.Flags&conntrack.FlagTranslated != 0 {
		f.Inner = v.innerTuple(inner)
		f.Relayed = s.Flags&conntrack.FlagRelayed != 0 && v.foreign[key.Addr]
	}
	return f
}

// keepOutgoing is for a UDP flow that this host has begun from a service's port, as ntpd does with its upstream
// servers. It tells the kernel to deliver the answers in that flow without the engine. It returns false if the kernel
// knows that a client has begun the flow after all.
// A call in which a media server sends the first datagram is such a flow, too.
func (c *claims) keepOutgoing(entry *flowtable.Entry) bool {
	// From now on the flow does not count as unanswered. If the call fails, a client has sent in the flow already. If
	// it succeeds, the engine will not see the answers.
	conntrack.UDP(entry).RecordAnswer()
	return c.steering.KeepOutgoing(c.table.view.Load().outerTuple(&entry.Key))
}
