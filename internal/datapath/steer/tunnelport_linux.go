package steer

import (
	"net/netip"
	"slices"

	"github.com/google/nftables/expr"
)

// This file keeps other programs from the tunnel's port. Whoever gets a tunnel packet learns its cookie, and whoever can
// send one from a member's address passes for any client. The rules need no heartbeat, so they hold without a router.

// hasRouterSocket matches a packet that would get to a socket of the router.
var hasRouterSocket = is(match{&expr.Socket{Key: expr.SocketKeyMark, Register: register}}, native.AppendUint32(nil, Mark)...)

// canSeeSockets reports whether the kernel has the module nft_socket.
func (d *Device) canSeeSockets() bool {
	var x transaction
	t := x.table(ipv4, tableName+"_trial")
	t.create()
	t.addChain("sockets")
	t.addRule("sockets", hasRouterSocket, accept)
	return x.dryRun(d.nft) == nil
}

// writeTunnelPort adds the rules for the tunnel's port. They must precede the other rules of the base chains.
func (r *ruleset) writeTunnelPort(t *table) {
	if !t.has(r.tunnel.Addr()) {
		return
	}
	node := r.tunnel.Addr().AsSlice()
	toTunnelPort := slices.Concat(isUDP, ports(dstPortOffset, r.tunnel.Port(), 0))
	t.addChain("from_tunnel")
	t.addChain("to_tunnel")

	// Any user can bind the port while the router is away. The heartbeats are second best: they outlast a killed router.
	routerHasPort := fresh
	if r.seesSockets {
		routerHasPort = hasRouterSocket
	}
	t.addRule("prerouting", toTunnelPort, is(ipHeader(t.dst, t.addrLen), node...), jump("from_tunnel"))
	t.addRule("from_tunnel", routerHasPort, leaveChain)
	t.addRule("from_tunnel", t.laterFragment(), leaveChain) // older kernels take its data for ports
	t.addRule("from_tunnel", drop)

	// A local program is judged before a firewall can change the mark, and whatever its source is, since IPv6 lets all
	// users choose theirs. A container is judged once it is masqueraded. Other forwarded packets may be a peer's, whose
	// gateway this host is.
	isNotFromRouter := isNot(meta(expr.MetaKeyMARK), native.AppendUint32(nil, Mark)...)
	isForwarded := isNot(meta(expr.MetaKeyIIF), 0, 0, 0, 0)
	t.addRule("output", toTunnelPort, isNotFromRouter, jump("to_tunnel"))
	t.addRule("postrouting", toTunnelPort, isForwarded, is(ipHeader(t.src, t.addrLen), node...), jump("to_tunnel"))
	t.addRule("to_tunnel", markIs(markControl), leaveChain) // It stands for a flow, and never leaves.
	peers := slices.DeleteFunc(slices.Clone(r.PeerNodes), func(a netip.Addr) bool { return !t.has(a) })
	if len(peers) > 0 {
		t.addRule("to_tunnel", t.oneOf(ipHeader(t.dst, t.addrLen), peers), drop)
	}
}
