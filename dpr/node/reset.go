package node

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flowstate"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/loadinfo"
)

// abortOrphanedFlows resets the connections served here whose entry host is gone: it is not in next, and nobody
// has taken over its addresses. The same goes for an address that its host no longer lists in reported. Their
// clients' packets go nowhere, so they would hang until TCP gives up. Call it before removing the peers: a
// reset may have to go back through one.
func (n *router) abortOrphanedFlows(s *setup, next, reported map[string]loadinfo.Member) {
	var peers []string
	var addrs []netip.Addr
	for id, m := range n.wiring.peers {
		_, stays := next[id]
		gone := slices.DeleteFunc(slices.Clone(m.Frontends), func(a netip.Addr) bool { return stays && slices.Contains(reported[id].Frontends, a) })
		if len(gone) > 0 {
			peers, addrs = append(peers, id), append(addrs, gone...)
		}
	}
	own := s.frontendAddrs()
	addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return slices.Contains(own, a) || anyHasFrontend(next, a) })
	if len(addrs) == 0 {
		return
	}
	ended, err := n.host.Datapath.Abort(addrs)
	n.aborted.Add(uint64(ended))
	switch {
	case err != nil:
		n.cfg.Logger.Warn("cannot reset connections whose entry host is gone: their clients will wait until TCP gives up",
			"peers", peers, "ended", ended, "err", err)
	case ended > 0:
		n.cfg.Logger.Warn("connections were reset because their entry host is gone", "peers", peers, "ended", ended)
	}
}

// listFlowsOfDeadPeers returns the open connections whose serving host is now dead, or not in next. Call it while
// the engine still knows these hosts: after that it may forget their flows at any moment.
func (n *router) listFlowsOfDeadPeers(next map[string]loadinfo.Member, dead map[string]bool) (flows []dpr.FlowKey) {
	gone := make(map[string]bool)
	for id := range n.wiring.peers {
		if _, stays := next[id]; !n.wiring.dead[id] && (!stays || dead[id]) {
			gone[id] = true
		}
	}
	if len(gone) == 0 {
		return nil // reading all flows takes long
	}
	for f := range n.engine.Control().DescribeFlows(time.Now()) {
		if gone[f.Peer] && isOpen(f.State) {
			flows = append(flows, f.FlowKey)
		}
		if len(flows) == maxSolicited {
			break
		}
	}
	return flows
}

// resetLostFlows solicits ACKs from the clients of the connections that a peer has lost since its last router,
// as in a reboot. It waits until the peer has stopped holding packets, which would delay the resets.
func (n *router) resetLostFlows(ctx context.Context, m loadinfo.Member) {
	flows := n.querier.listRedirected()[n.engine.Control().PeerID(m.ID)] // before routine queries remove some
	if !sleep(ctx, 4*joinPeriods*n.cfg.Period) {
		return
	}
	gone := n.querier.findGone(ctx, &m, flows)
	solicit := func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.solicitor.solicit(gone)
	}
	solicit()
	if sleep(ctx, n.cfg.gracePeriod()) { // it may have held them for longer
		solicit()
	}
}

// An ackSolicitor makes clients whose connection is gone send a packet, so that they get a reset. Otherwise a
// client that only reads would wait for its keepalive, or for ever. A client must acknowledge a segment that is
// outside its window (RFC 9293, section 3.10.7.4). The window is unknown, but it cannot contain two sequence
// numbers that are 2^31 apart, so each client gets both.
type ackSolicitor struct {
	replies dpr.Writer
	repeats []dpr.FlowKey
	last    time.Time
}

func (p *ackSolicitor) solicit(flows []dpr.FlowKey) {
	if len(flows) == 0 {
		return
	}
	p.send(flows)
	p.repeats, p.last = append(p.repeats, flows[:min(len(flows), maxSolicited-len(p.repeats))]...), time.Now()
}

// repeat sends the segments once more, when it is time. They may be lost, and Linux ignores them for half a
// second after it has replied to a similar one, such as a keepalive (tcp_invalid_ratelimit).
func (p *ackSolicitor) repeat(now time.Time) {
	if now.Sub(p.last) > time.Second/2 {
		p.send(p.repeats)
		p.repeats = nil
	}
}

func (p *ackSolicitor) send(flows []dpr.FlowKey) {
	for chunk := range slices.Chunk(flows, solicitBatch/2) {
		var batch []dpr.Packet
		for _, f := range chunk {
			batch = append(batch, emptySegment(f.Frontend, f.Client, header.ACK, 0), emptySegment(f.Frontend, f.Client, header.ACK, 1<<31))
		}
		_, _ = p.replies.Write(batch) // if the device is gone, the router reports it
	}
}

const (
	// maxSolicited limits the clients that are solicited after one death. This many take less than a second,
	// during which membership changes have to wait.
	maxSolicited = 1 << 16
	solicitBatch = 64
)

// isOpen reports whether a client may be waiting for data.
func isOpen(s flowstate.State) bool {
	return s == flowstate.Established || s == flowstate.Unconfirmed || s == flowstate.Closing
}

// anyHasFrontend reports whether the address is a frontend of one of the peers.
func anyHasFrontend(peers map[string]loadinfo.Member, a netip.Addr) bool {
	for _, m := range peers {
		if slices.Contains(m.Frontends, a) {
			return true
		}
	}
	return false
}
