package node

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/loadinfo"
)

// abandon resets the connections served here whose entry host is gone: it is not in next, and nobody has
// taken over its addresses. The same goes for an address that its host no longer lists in said.
// Their clients' packets go nowhere, so they would hang until TCP gives up.
// Call it before removing the shadow addresses: a socket cannot send a reset without its address.
func (n *Node) abandon(next, said map[string]loadinfo.Member) {
	var peers []string
	var addrs []netip.Addr
	for id, m := range n.peers {
		_, stays := next[id]
		gone := slices.DeleteFunc(slices.Clone(m.Dialled), func(a netip.Addr) bool { return stays && slices.Contains(said[id].Dialled, a) })
		if len(gone) > 0 {
			peers, addrs = append(peers, id), append(addrs, gone...)
		}
	}
	own := n.current.Load().dialled()
	addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool { return slices.Contains(own, a) || dialledAt(next, a) })
	if len(addrs) == 0 {
		return
	}
	ended, err := n.host.Abort(addrs)
	n.aborted.Add(uint64(ended))
	switch {
	case err != nil:
		n.cfg.Logger.Warn("cannot reset connections whose entry host is gone: their clients will wait until TCP gives up",
			"peers", peers, "ended", ended, "err", err)
	case ended > 0:
		n.cfg.Logger.Warn("connections were reset because their entry host is gone", "peers", peers, "ended", ended)
	}
}

// leaves resets the connections that were dialled at a peer that is leaving for good.
func (n *Node) leaves(peer string) {
	n.signs.leave(peer)
	n.wiring.Lock()
	defer n.wiring.Unlock()
	others := maps.Clone(n.peers)
	delete(others, peer)
	n.abandon(others, n.said)
}

// provoke draws a packet from each client whose serving host has died, so that the engine can answer
// with a reset. Otherwise a client that only reads would wait for its keepalive, or for ever. A client
// must acknowledge a segment that is outside its window (RFC 9293, section 3.10.7.4). The window is
// unknown, but it cannot contain two sequence numbers that are 2^31 apart, so provoke sends both. Call it
// after removing the peer from the engine. If a firewall drops the segments, the client is no worse off
// than without them.
func (n *Node) provoke(now time.Time) {
	var lost [][2]netip.AddrPort
	for f := range n.engine.Flows(now) {
		if f.Lost && isOpen(f.State) {
			lost = append(lost, [2]netip.AddrPort{f.Client, f.Dialled})
		}
		if len(lost) == maxProvoked {
			break
		}
	}
	n.provokeAll(lost)
}

// provokeAll does so for the clients of the connections, each given as the client's address and the dialled
// one.
func (n *Node) provokeAll(flows [][2]netip.AddrPort) {
	for some := range slices.Chunk(flows, provokeBatch/2) {
		var batch []dpr.Packet
		for _, f := range some {
			batch = append(batch, bare(f[1], f[0], header.ACK, 0), bare(f[1], f[0], header.ACK, 1<<31))
		}
		_, _ = n.host.Replies.Write(batch) // if the device is gone, the router reports it
	}
}

const (
	// maxProvoked limits the clients provoked after one death. This many take less than a second, during
	// which membership changes have to wait.
	maxProvoked  = 1 << 16
	provokeBatch = 64
)

// isOpen reports whether a client may be waiting for data.
func isOpen(s dpr.State) bool {
	return s == dpr.Established || s == dpr.Unconfirmed || s == dpr.Closing
}

// dialledAt reports whether clients dial one of the peers at the address.
func dialledAt(peers map[string]loadinfo.Member, a netip.Addr) bool {
	for _, m := range peers {
		if slices.Contains(m.Dialled, a) {
			return true
		}
	}
	return false
}
