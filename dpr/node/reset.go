package node

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/loadinfo"
)

// abandon resets the connections served here whose entry host is gone: it is not in next, and nobody has
// taken over its addresses. The same goes for an address that its host no longer lists in said.
// Their clients' packets go nowhere, so they would hang until TCP gives up.
// Call it before removing the peers: a reset may have to go back through one.
func (n *Node) abandon(s *setup, next, said map[string]loadinfo.Member) {
	var peers []string
	var addrs []netip.Addr
	for id, m := range n.wiring.peers {
		_, stays := next[id]
		gone := slices.DeleteFunc(slices.Clone(m.Frontends), func(a netip.Addr) bool { return stays && slices.Contains(said[id].Frontends, a) })
		if len(gone) > 0 {
			peers, addrs = append(peers, id), append(addrs, gone...)
		}
	}
	own := s.dialled()
	addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return slices.Contains(own, a) || dialledAt(next, a) })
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

// doomed returns the open connections whose serving host is dead or gone in next, each as the client's
// address and the dialled one. Call it while the engine still knows these hosts: after that it may forget
// their flows at any moment.
func (n *Node) doomed(next map[string]loadinfo.Member) (flows []dpr.FlowKey) {
	gone := make(map[string]bool)
	for id, was := range n.wiring.peers {
		if m, stays := next[id]; was.State != loadinfo.Down && (!stays || m.State == loadinfo.Down) {
			gone[id] = true
		}
	}
	if len(gone) == 0 {
		return nil // reading all flows takes long
	}
	for f := range n.engine.Flows(time.Now()) {
		if gone[f.Peer] && isOpen(f.State) {
			flows = append(flows, f.FlowKey)
		}
		if len(flows) == maxProvoked {
			break
		}
	}
	return flows
}

// resetForgotten provokes the clients of the connections that a peer has lost since its last router, as in a
// reboot. It waits until the peer has stopped holding packets, which would keep the resets back.
func (n *Node) resetForgotten(ctx context.Context, m loadinfo.Member) {
	flows := n.confirmer.listRedirected()[enginectl.Of(n.engine).PeerID(m.ID)] // before routine questions remove some
	if pause(ctx, 4*joinPeriods*n.cfg.Period); ctx.Err() != nil {
		return
	}
	gone := n.confirmer.findGone(ctx, &m, flows)
	provoke := func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.provoker.provoke(gone)
	}
	provoke()
	if pause(ctx, n.cfg.patience()); ctx.Err() == nil { // it may have held them for longer
		provoke()
	}
}

// A provoker draws a packet from clients whose connection is gone, so that they get a reset. Otherwise a
// client that only reads would wait for its keepalive, or for ever. A client must acknowledge a segment
// that is outside its window (RFC 9293, section 3.10.7.4). The window is unknown, but it cannot contain
// two sequence numbers that are 2^31 apart, so each client gets both.
type provoker struct {
	replies dpr.Writer
	again   []dpr.FlowKey
	last    time.Time
}

func (p *provoker) provoke(flows []dpr.FlowKey) {
	if len(flows) == 0 {
		return
	}
	p.send(flows)
	p.again, p.last = append(p.again, flows[:min(len(flows), maxProvoked-len(p.again))]...), time.Now()
}

// repeat sends the segments once more, when it is time. They may be lost, and Linux ignores them for half
// a second after it has answered a similar one, such as a keepalive (tcp_invalid_ratelimit).
func (p *provoker) repeat(now time.Time) {
	if now.Sub(p.last) > time.Second/2 {
		p.send(p.again)
		p.again = nil
	}
}

func (p *provoker) send(flows []dpr.FlowKey) {
	for some := range slices.Chunk(flows, provokeBatch/2) {
		var batch []dpr.Packet
		for _, f := range some {
			batch = append(batch, bare(f.Frontend, f.Client, header.ACK, 0), bare(f.Frontend, f.Client, header.ACK, 1<<31))
		}
		_, _ = p.replies.Write(batch) // if the device is gone, the router reports it
	}
}

const (
	// maxProvoked limits the clients provoked after one death. This many take less than a second, during
	// which membership changes have to wait.
	maxProvoked  = 1 << 16
	provokeBatch = 64
)

// isOpen reports whether a client may be waiting for data.
func isOpen(s dpr.FlowState) bool {
	return s == dpr.Established || s == dpr.Unconfirmed || s == dpr.Closing
}

// dialledAt reports whether clients dial one of the peers at the address.
func dialledAt(peers map[string]loadinfo.Member, a netip.Addr) bool {
	for _, m := range peers {
		if slices.Contains(m.Frontends, a) {
			return true
		}
	}
	return false
}
