package controlplane

import (
	"context"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/node/wiring"
	"github.com/carom-dpr/carom/internal/routine/panics"
	"github.com/carom-dpr/carom/internal/rpc"
)

// This file has the loop's share of a stop. Run.stop has the order of all steps.

// beginClose finds the servers that end with this router, and reports them to the peers as unhealthy. It also decides whether
// the router resets its redirected connections. A router that has failed never does, since the node may start the next.
func (l *loop) beginClose() {
	sp := l.state.Load().spec
	mustReset := !l.connectionsSurvive()
	if mustReset {
		l.publish(func(st *loopState) { st.shutdown = shutdownResetting })
	} else if !sp.IsCommand {
		l.publish(func(st *loopState) { st.finishesRequests = true })
	}
	hasEndingServers := l.pickers.FindEndingServers(sp.IsCommand)
	if hasEndingServers {
		l.reporter.reportHealth(sp)
	}
	if hasEndingServers || mustReset {
		l.updatePickers()
	}
}

// handOver ends the loop of a router that does not reset. It rebuilds the pickers, so that the new clients of persistent
// services go to a peer if one is eligible. The peers avoid this host from its last report on. This router places flows for a
// moment longer, and a client that dials both this host and a peer must get the same serving host.
func (l *loop) handOver() {
	if l.state.Load().shutdown != shutdownNone {
		return
	}
	l.publish(func(st *loopState) { st.shutdown = shutdownHandingOver })
	if len(l.state.Load().Persistent) > 0 {
		l.rebuildPickers()
	}
}

// resetRedirected asks the peers to reset the connections that they serve for this host. Meanwhile it resets the
// translated connections that this host serves, and returns their number.
func (l *loop) resetRedirected(ctx context.Context) (ended int) {
	var asking panics.Group
	defer asking.Wait()
	asking.Go(ctx, func() { l.flows.EndRedirected(ctx, listAlive(l.state.Load().cluster)) })

	// This host acts as if all peers were gone, and so resets the connections at all of their frontends. A client of its
	// own frontends is translated, too, if it has got another port.
	frontends := l.state.Load().frontendAddrs()
	for _, peer := range l.state.Load().applied.Peers {
		frontends = append(frontends, peer.Frontends...)
	}
	ended, err := l.parts.Datapath.Abort(frontends)
	if err != nil && l.loggedErrors.IsNew(err.Error(), time.Now()) {
		l.firstSpec.Logger.Warn("cannot reset the connections that this host serves for its peers: their clients may wait for half a minute", "err", err)
	}
	return ended
}

// leaveCluster is the last work of a router that can still forward packets and respond to its peers. It resets the
// redirected connections in shutdownResetting, and otherwise leaves them to the next router. Every router that ends in
// an orderly way comes here, also after the failure of a part.
func (l *loop) leaveCluster(ctx context.Context) {
	// Tell the datapath which flows wait for the next router. The last pickers may have changed that.
	_ = l.wire(wiring.Nothing)

	twoCalls := 500*time.Millisecond + 2*rpc.TravelTime(l.longestRoundTrip())
	ctx, cancel := context.WithTimeout(ctx, twoCalls)
	defer cancel()
	peers := listAlive(l.state.Load().cluster)
	if l.state.Load().shutdown != shutdownResetting {
		// The open connections are left to the next router. This host and its peers only find out which have just
		// ended, since those would keep the pinned state in the kernel for nothing.
		l.flows.ReconcileBothWays(ctx, peers)
		return
	}

	// The entries of ended connections would give a new client another port. After the resets, that client would hang.
	l.parts.Datapath.ForgetEnded()
	servedByPeers := l.flows.OpenFlowsOf(l.state.Load().applied.Living())
	resetHere := l.resetRedirected(ctx)
	if resetHere > 0 || len(servedByPeers) > 0 {
		time.Sleep(wiring.ResetTime + l.longestRoundTrip())
		l.parts.Datapath.ForgetEnded()
	}
	l.flows.ReconcileBothWays(ctx, peers)

	// A peer may have failed to reset its clients. So this host forgets its peers, and makes each of these clients send
	// a packet. That packet is no longer forwarded, and this host replies to it with a reset.
	l.publish(func(st *loopState) {
		st.shutdown = shutdownFinal
		st.cluster = new(cluster.Output)
	})
	_ = l.wire(wiring.Nothing) // The datapath is closed next in any case.
	prompting, stopPrompting := context.WithTimeout(context.WithoutCancel(ctx), maxLastPrompting)
	defer stopPrompting()
	l.flows.PromptOnce(prompting, servedByPeers)
	if len(servedByPeers) > 0 {
		time.Sleep(wiring.ResetTime)
	}
}

// maxLastPrompting is how long a router that ends may spend on prompting clients to send a packet, so that they get a
// reset; see flowsync.Syncer.PromptOnce. The next router waits meanwhile. The time is enough for about 50,000 clients, and
// the others learn of the end when they next send.
const maxLastPrompting = 2 * time.Second
