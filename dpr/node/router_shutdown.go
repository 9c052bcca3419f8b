package node

import (
	"context"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// connectionsSurvive reports whether redirected connections would outlast this router, given whether another follows.
// Pinned BPF programs forward without any router. In user space, only the next router can.
func (r *router) connectionsSurvive(hasSuccessor bool) bool {
	if r.parts.datapathKind == Userspace {
		return hasSuccessor && !r.cfg.NoPin
	}
	return r.parts.Pinned
}

// isServedHere reports whether this host is a flow's serving host, whichever host the client has dialled.
func isServedHere(f *dpr.FlowInfo) bool { return f.Peer == "" }

// isRedirected reports whether the router forwards or translates a flow.
func isRedirected(f *dpr.FlowInfo) bool {
	isForwarded := !isServedHere(f)
	isTranslated := f.Inner != dpr.FlowKey{} && f.Inner != f.FlowKey
	return isForwarded || isTranslated
}

// hasActiveFlow reports whether a flow that matches is still in use.
func (r *router) hasActiveFlow(match func(*dpr.FlowInfo) bool) bool {
	flows, err := r.Connections()
	if err != nil {
		// Without the list, any connection that is counted may be one that matches.
		counted := r.usage.count(r.current.Load().Services)
		return counted != status.Conns{}
	}
	for f := range flows {
		if match(&f) && r.isActive(&f) {
			return true
		}
	}
	return false
}

// isActive reports whether a flow is still in use. An open TCP connection is in use however long it has been silent.
func (r *router) isActive(f *dpr.FlowInfo) bool {
	if f.State == flowstate.Closed {
		return false
	}
	if f.Proto == dpr.UDP || f.State == flowstate.Embryonic {
		// Nothing but silence shows that a UDP flow or an unfinished handshake is over.
		return f.Idle < flowIdleLimit
	}
	if !isServedHere(f) {
		return true
	}
	// A socket may be gone without a packet that says so, if its client has never closed it.
	var socket [1]flowstate.SocketState
	if err := r.parts.Datapath.SocketStates([]dpr.FlowKey{f.FlowKey}, socket[:]); err != nil {
		return true
	}
	return socket[0] != flowstate.SocketGone
}

// findDependentServices returns the services with a flow in use that would not survive this program.
func (r *router) findDependentServices() map[string]bool {
	services := make(map[string]bool)
	flows, err := r.Connections()
	if err != nil {
		return services
	}
	redirectedSurvive := r.connectionsSurvive(false)
	for f := range flows {
		losesRouter := isRedirected(&f) && !redirectedSurvive
		losesSocket := f.Proto == dpr.UDP && isServedHere(&f)
		wouldBreak := losesRouter || losesSocket
		if wouldBreak && !services[f.Service] && r.isActive(&f) {
			services[f.Service] = true
		}
	}
	return services
}

// isServingQUIC reports whether a QUIC server of this host may still have a connection in use.
func (r *router) isServingQUIC() bool {
	isOpen := make(map[string]bool)
	for _, s := range r.current.Load().Services {
		if s.QUIC && r.monitor.IsListening(s.forChecks()) {
			isOpen[s.Name] = true
		}
	}
	if len(isOpen) == 0 {
		return false
	}
	isAnsweredHere := func(f *dpr.FlowInfo) bool { return isOpen[f.Service] && isServedHere(f) && !f.Unreplied }
	return r.hasActiveFlow(isAnsweredHere)
}

// shutdownCallTimeout returns how long a node that stops waits for its peers. It makes two calls, one after the other.
func (r *router) shutdownCallTimeout() time.Duration {
	return 500*time.Millisecond + 2*rpc.TravelTime(r.longestRoundTrip())
}

// endFlows asks the peers to end the connections that they serve for this host: the idle ones, or all if the request
// says so. Meanwhile it resets the translated connections that this host serves, unless they are spared, and returns
// their number.
func (r *router) endFlows(ctx context.Context, request flowsync.EndRequest, spare datapath.Spare) (ended int) {
	ctx, cancel := context.WithTimeout(ctx, r.shutdownCallTimeout())
	defer cancel()
	var asking panics.Group
	defer asking.Wait()
	asking.Go(ctx, func() { r.flows.EndRedirected(ctx, listAlive(r.view.Load().cluster), request) })

	// The frontends of the peers are those that would be orphaned if no peer were left.
	var frontends []netip.Addr
	r.locked(func() { _, frontends = r.wiring.listOwnersAndOrphans(r.current.Load(), nil, nil) })
	// A client of this host's own frontends is translated, too, if it has got another port.
	frontends = append(frontends, r.current.Load().frontendAddrs()...)
	ended, err := r.parts.Datapath.Abort(frontends, spare)
	if err != nil && r.loggedErrors.IsNew(err.Error(), time.Now()) {
		r.cfg.Logger.Warn("cannot reset the connections that this host serves for its peers: their clients may wait for half a minute", "err", err)
	}
	return ended
}

// takeLeave is step 5 of a stop: the last work of a router that can still forward packets and respond to its peers.
// Every router that ends in an orderly way comes here, also after Close or the failure of a part.
func (r *router) takeLeave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, r.shutdownCallTimeout())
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
	resetHere := r.endFlows(ctx, flowsync.EndRequest{All: true}, datapath.SpareNone)
	if resetHere > 0 || len(servedByPeers) > 0 {
		time.Sleep(resetTime + r.longestRoundTrip())
		r.parts.Datapath.ForgetEnded()
	}
	r.flows.ReconcileBothWays(ctx, peers)

	// A peer may have failed to reset its clients. So this host forgets its peers, and makes each of these clients send
	// a packet. That packet is no longer forwarded, and this host replies to it with a reset.
	r.locked(r.forgetPeers)
	r.flows.Solicit(servedByPeers)
	if len(servedByPeers) > 0 {
		time.Sleep(resetTime)
	}
}

// forgetPeers takes all peers from the engine and the datapath, and tells the datapath that no router will adopt its
// flows. The caller holds mu.
func (r *router) forgetPeers() {
	r.wiring.peers = nil
	r.wiring.isFinal = true
	r.publish(func(v *view) { v.cluster = new(cluster.Output) })
	_ = r.wire(r.current.Load()) // The datapath is closed next in any case.
}

// serveEnd is the other side of endFlows. It ends the connections that this host serves for a peer whose router stops.
func (r *router) serveEnd(_ context.Context, caller string, request flowsync.EndRequest) (struct{}, error) {
	if request.All {
		return struct{}{}, r.endFlowsOf(caller, datapath.SpareNone)
	}
	r.stoppingPeers.Store(caller, true)
	cadence.Signal(r.peerStops)
	return struct{}{}, nil
}

// helpStoppingPeers does the repeated work of serveEnd, until ctx is done. Each pass lists all sockets. At a busy host,
// that takes longer than the peer waits for a response, and more processor time than its calls may use.
func (r *router) helpStoppingPeers(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-r.peerStops:
		}
		for peer := range r.stoppingPeers.Range {
			r.stoppingPeers.Delete(peer)
			began := time.Now()
			_ = r.endFlowsOf(peer.(string), r.servers.endIdleOrSpare()) // The peer asks again, until its deadline.
			// The pause leaves at least half of a processor to the servers.
			if !cadence.Sleep(ctx, time.Since(began)) {
				return nil
			}
		}
	}
}

// endFlowsOf resets the connections that this host serves for a peer. It asks the servers to close those that are spared.
func (r *router) endFlowsOf(id string, spare datapath.Spare) error {
	// The wiring has the peer without the addresses that it must not claim.
	r.mu.Lock()
	peer := r.wiring.peers[id]
	r.mu.Unlock()
	if len(peer.Frontends) == 0 {
		return nil
	}
	awaited := make(map[dpr.FlowKey]bool)
	_, err := r.parts.Datapath.Abort(peer.Frontends, func(inner dpr.FlowKey, traffic flowstate.Traffic) bool {
		if r.findEntryHost(inner) != id { // At a shared address, another host may have redirected the connection.
			return true
		}
		isSpared := spare(inner, traffic)
		if isSpared {
			awaited[inner] = true
		}
		return isSpared
	})
	r.servers.askToClose(id, awaited)
	return err
}

// findEntryHost returns the peer that has redirected a connection here, or "" for this host's own clients. A frontend
// that several hosts claim has no known entry host.
func (r *router) findEntryHost(inner dpr.FlowKey) (id string) {
	dialled := r.parts.Datapath.OuterTuple(inner).Frontend.Addr()
	isOwnClient := dialled == inner.Frontend.Addr()
	if isOwnClient {
		return ""
	}
	peers := r.view.Load().cluster.Peers
	for i := range peers {
		p := &peers[i]
		// A dead peer keeps its claim while another host has taken over its addresses.
		hasLostClaim := p.State >= cluster.Dead && !p.HasStandby
		if hasLostClaim || !subnet.Covered(p.Frontends, dialled) {
			continue
		}
		isSecondClaim := id != ""
		if isSecondClaim {
			return ""
		}
		id = p.ID
	}
	return id
}
