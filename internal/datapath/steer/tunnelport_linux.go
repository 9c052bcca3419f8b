package steer

import (
	"net/netip"
	"slices"

	"github.com/google/nftables/expr"

	"github.com/carom-dpr/carom/internal/linux/nft"
)

// This file keeps other programs from the tunnel's port. Whoever gets a tunnel packet learns its cookie, and whoever can
// send one from a member's address passes for any client. The rules need no heartbeat, so they hold without a router.

// hasRouterSocket matches a packet that would get to a socket of the router.
var hasRouterSocket = nft.Is(nft.Match{&expr.Socket{Key: expr.SocketKeyMark, Register: nft.Register}}, native.AppendUint32(nil, Mark)...)

// canSeeSockets reports whether the kernel has the module nft_socket.
func (d *Device) canSeeSockets() bool { return d.dryRunRule(hasRouterSocket, nft.Accept) == nil }

// writeTunnelPort adds the rules for the tunnel's port. They must precede the other rules of the base chains.
func (r *ruleset) writeTunnelPort(t *table) {
	if !t.has(r.tunnel.Addr()) {
		return
	}
	node := r.tunnel.Addr().AsSlice()
	toTunnelPort := slices.Concat(isUDP, nft.Ports(dstPortOffset, r.tunnel.Port(), 0))
	t.AddChain("from_tunnel")
	t.AddChain("to_tunnel")

	// Any user can bind the port while the router is away. The heartbeats are second best: they outlast a killed router.
	routerHasPort := fresh
	if r.seesSockets {
		routerHasPort = hasRouterSocket
	}
	t.AddRule("prerouting", toTunnelPort, nft.Is(nft.IPHeader(t.dst, t.addrLen), node...), nft.Jump("from_tunnel"))
	t.AddRule("from_tunnel", routerHasPort, nft.LeaveChain)
	t.AddRule("from_tunnel", t.laterFragment(), nft.LeaveChain) // older kernels take its data for ports
	t.AddRule("from_tunnel", nft.Drop)

	// A local program is judged before a firewall can change the mark, and whatever its source is, since IPv6 lets all
	// users choose theirs. A container is judged once it is masqueraded. Other forwarded packets may be a peer's, whose
	// gateway this host is.
	isNotFromRouter := nft.IsNot(nft.Meta(expr.MetaKeyMARK), native.AppendUint32(nil, Mark)...)
	isForwarded := nft.IsNot(nft.Meta(expr.MetaKeyIIF), 0, 0, 0, 0)
	t.AddRule("output", toTunnelPort, isNotFromRouter, nft.Jump("to_tunnel"))
	t.AddRule("postrouting", toTunnelPort, isForwarded, nft.Is(nft.IPHeader(t.src, t.addrLen), node...), nft.Jump("to_tunnel"))
	t.AddRule("to_tunnel", nft.MarkIs(markControl), nft.LeaveChain) // It stands for a flow, and never leaves.
	peers := slices.DeleteFunc(slices.Clone(r.PeerNodes), func(a netip.Addr) bool { return !t.has(a) })
	if len(peers) > 0 {
		t.AddRule("to_tunnel", t.oneOf(nft.IPHeader(t.dst, t.addrLen), peers), nft.Drop)
	}
}
