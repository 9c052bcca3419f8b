package node

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// carom takes no part in a server's stop, so a router that ends waits for no connection. Node.Close has these steps:
//
//  1. The router finds out which servers end with it (beginClose), and its last report tells the peers.
//  2. It takes leave of its peers (leaveCluster). It leaves the redirected connections to the next router, and resets them
//     only if none could adopt them.
//  3. It closes its parts. The datapath stays in the kernel if something still needs it.

// beginClose is the first step of Node.Close. It finds the servers that end with this router, and reports them to the
// peers as unhealthy. The health checks would be too late, since a program stops its servers just before its node.
// isStandalone says that no server is part of this process.
func (r *router) beginClose(isStandalone bool) {
	r.isClosing.Store(true)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ended {
		return
	}
	ending := r.monitor.MarkEndingServers(!isStandalone)
	if !isStandalone { // A standalone router may be back long before its servers, and then redirects the clients.
		r.endWithProgram = ending
	}
	hasEndingServers := len(ending) > 0
	if hasEndingServers {
		r.publishHealth()
	}
	// A router that is about to reset its connections redirects no more, or a client that dials again would be reset twice.
	if hasEndingServers || r.mustReset() {
		r.updatePickers(time.Now())
	}
}

// mustReset reports whether this router resets its redirected connections when it ends. It does if Node.Close ends it,
// and no later router could adopt them. A router that has failed does not, since the node may start the next.
func (r *router) mustReset() bool { return r.isClosing.Load() && !r.connectionsSurvive() }

// connectionsSurvive reports whether the next router can adopt the redirected connections.
func (r *router) connectionsSurvive() bool {
	if r.parts.datapathKind == Userspace {
		return !r.cfg.NoPin
	}
	return r.parts.Pinned
}

// resetTime is how long a router goes on forwarding after it has caused connections to be reset, so that the resets can
// still pass through it to their clients.
const resetTime = 50 * time.Millisecond

// leaveTimeout returns how long leaveCluster waits for the peers. It allows for two calls, one after the other.
func (r *router) leaveTimeout() time.Duration {
	return 500*time.Millisecond + 2*rpc.TravelTime(r.longestRoundTrip())
}

// resetRedirected asks the peers to reset the connections that they serve for this host. Meanwhile it resets the
// translated connections that this host serves, and returns their number.
func (r *router) resetRedirected(ctx context.Context) (ended int) {
	var asking panics.Group
	defer asking.Wait()
	asking.Go(ctx, func() { r.flows.EndRedirected(ctx, listAlive(r.view.Load().cluster)) })

	// This host acts as if all peers were gone, and so resets the connections at all of their frontends.
	var frontends []netip.Addr
	r.locked(func() { _, frontends = r.wiring.listOwnersAndOrphans(r.current.Load(), nil, nil) })
	// A client of this host's own frontends is translated, too, if it has got another port.
	frontends = append(frontends, r.current.Load().frontendAddrs()...)
	ended, err := r.parts.Datapath.Abort(frontends)
	if err != nil && r.loggedErrors.IsNew(err.Error(), time.Now()) {
		r.cfg.Logger.Warn("cannot reset the connections that this host serves for its peers: their clients may wait for half a minute", "err", err)
	}
	return ended
}

// leaveCluster is the last work of a router that can still forward packets and respond to its peers. It resets the
// redirected connections if mustReset says so, and otherwise leaves them to the next router. Every router that ends in
// an orderly way comes here, also after the failure of a part.
func (r *router) leaveCluster(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, r.leaveTimeout())
	defer cancel()
	peers := listAlive(r.view.Load().cluster)
	if !r.mustReset() {
		// The open connections are left to the next router. This host and its peers only find out which have just
		// ended, since those would keep the pinned state in the kernel for nothing.
		r.flows.ReconcileBothWays(ctx, peers)
		return
	}

	// The entries of ended connections would give a new client another port. After the resets, that client would hang.
	r.parts.Datapath.ForgetEnded()
	var servedByPeers []dpr.FlowKey
	r.locked(func() {
		allPeers := r.wiring.listNewlyGone(nil, nil) // Every peer that is not dead yet is about to be gone.
		servedByPeers = r.flows.OpenFlowsOf(allPeers)
	})
	resetHere := r.resetRedirected(ctx)
	if resetHere > 0 || len(servedByPeers) > 0 {
		time.Sleep(resetTime + r.longestRoundTrip())
		r.parts.Datapath.ForgetEnded()
	}
	r.flows.ReconcileBothWays(ctx, peers)

	// A peer may have failed to reset its clients. So this host forgets its peers, and makes each of these clients send
	// a packet. That packet is no longer forwarded, and this host replies to it with a reset.
	r.locked(r.forgetPeers)
	soliciting, stopSoliciting := context.WithTimeout(context.WithoutCancel(ctx), maxLastSolicitation)
	defer stopSoliciting()
	r.flows.SolicitOnce(soliciting, servedByPeers)
	if len(servedByPeers) > 0 {
		time.Sleep(resetTime)
	}
}

// maxLastSolicitation is how long a router that ends may spend on prompting clients to send a packet, so that they get a
// reset; see flowsync.Syncer.SolicitOnce. The next router waits meanwhile. The time is enough for about 50,000 clients, and
// the others learn of the end when they next send.
const maxLastSolicitation = 2 * time.Second

// forgetPeers takes all peers from the engine and the datapath, and tells the datapath that no router will adopt its
// flows. The caller holds mu.
func (r *router) forgetPeers() {
	r.wiring.peers = nil
	r.wiring.isFinal = true
	r.publish(func(v *view) { v.cluster = new(cluster.Output) })
	_ = r.wire(r.current.Load()) // The datapath is closed next in any case.
}

// serveEnd handles the call that a stopping peer makes in resetRedirected. It resets the connections that this host
// serves for that peer, except at the frontends that another host has, too.
func (r *router) serveEnd(_ context.Context, caller string, _ struct{}) (struct{}, error) {
	// wiring.peers has only those of the peer's reported frontends that this host has accepted.
	var claimed []netip.Addr
	r.locked(func() { claimed = slices.Clone(r.wiring.peers[caller].Frontends) })
	// At a shared address, another host may have redirected the connection.
	exclusive := slices.DeleteFunc(claimed, func(a netip.Addr) bool { return r.hasOtherClaim(a, caller) })
	if len(exclusive) == 0 {
		return struct{}{}, nil
	}
	_, err := r.parts.Datapath.Abort(exclusive)
	return struct{}{}, err
}

// hasOtherClaim reports whether a frontend of a peer also belongs to this host or to another peer.
func (r *router) hasOtherClaim(frontend netip.Addr, peer string) bool {
	if subnet.Covered(r.current.Load().frontendAddrs(), frontend) {
		return true
	}
	return slices.ContainsFunc(r.view.Load().cluster.Peers, func(p cluster.Peer) bool {
		// A dead peer keeps its claim while another host has taken over its addresses.
		hasLostClaim := p.State >= cluster.Dead && !p.HasStandby
		return p.ID != peer && !hasLostClaim && subnet.Covered(p.Frontends, frontend)
	})
}
