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
	"github.com/carom-dpr/carom/internal/util/panics"
)

// isServingQUIC reports whether a QUIC server of this host may still have a connection in use.
func (n *router) isServingQUIC() bool {
	isOpen := make(map[string]bool)
	for _, s := range n.current.Load().Services {
		if s.QUIC && n.monitor.IsListening(s.forChecks()) {
			isOpen[s.Name] = true
		}
	}
	if len(isOpen) == 0 {
		return false
	}
	isAnsweredHere := func(f *dpr.FlowInfo) bool { return isOpen[f.Service] && isServedHere(f) && !f.Unreplied }
	return n.hasActiveFlow(isAnsweredHere)
}

// connectionsSurvive reports whether redirected connections would outlast this router, given whether another follows.
// Pinned BPF programs forward without any router. In user space, only the next router can.
func (n *router) connectionsSurvive(hasSuccessor bool) bool {
	if n.host.datapathKind == Userspace {
		return hasSuccessor && !n.cfg.NoPin
	}
	return n.host.pinned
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
func (n *router) hasActiveFlow(match func(*dpr.FlowInfo) bool) bool {
	flows, err := n.Connections()
	if err != nil {
		// Without the list, any connection that is counted may be one that matches.
		counted := n.usage.count(n.current.Load().Services)
		return counted != status.Conns{}
	}
	for f := range flows {
		if match(&f) && n.isActive(&f) {
			return true
		}
	}
	return false
}

// isActive reports whether a flow is still in use. An open TCP connection is in use however long it has been silent.
func (n *router) isActive(f *dpr.FlowInfo) bool {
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
	if err := n.host.Datapath.SocketStates([]dpr.FlowKey{f.FlowKey}, socket[:]); err != nil {
		return true
	}
	return socket[0] != flowstate.SocketGone
}

// endFlows asks the peers to end the connections that they serve for this host: the idle ones, or all if the request
// says so. Meanwhile it resets the translated connections that this host serves, unless they are spared, and returns
// their number.
func (n *router) endFlows(ctx context.Context, request flowsync.EndRequest, spare datapath.Spare) (ended int) {
	ctx, cancel := context.WithTimeout(ctx, n.shutdownCallTimeout())
	defer cancel()
	var asking panics.Group
	defer asking.Wait()
	asking.Go(ctx, func() { n.flows.EndRedirected(ctx, listAlive(n.view.Load().cluster), request) })

	// The frontends of the peers are those that would be orphaned if no peer were left.
	var frontends []netip.Addr
	n.locked(func() { _, frontends = n.wiring.listOwnersAndOrphans(n.current.Load(), nil, nil) })
	// A client of this host's own frontends is translated, too, if it has got another port.
	frontends = append(frontends, n.current.Load().frontendAddrs()...)
	ended, err := n.host.Datapath.Abort(frontends, spare)
	if err != nil && n.loggedErrors.IsNew(err.Error(), time.Now()) {
		n.cfg.Logger.Warn("cannot reset the connections that this host serves for its peers: their clients may wait for half a minute", "err", err)
	}
	return ended
}

// takeLeave is step 5 of a stop: the last work of a router that can still forward packets and respond to its peers.
// Every router that ends in an orderly way comes here, also after Close or the failure of a part.
func (n *router) takeLeave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, n.shutdownCallTimeout())
	defer cancel()
	peers := listAlive(n.view.Load().cluster)
	if !n.mustReset() {
		// The open connections are left to the next router. This host and its peers only find out which have just
		// ended, since those would keep the pinned state in the kernel for nothing.
		n.flows.ReconcileBothWays(ctx, peers)
		return
	}

	// The entries of ended connections would give a new client another port. After the resets, that client would hang.
	n.host.Datapath.ForgetEnded()
	var servedByPeers []dpr.FlowKey
	n.locked(func() {
		allPeers := n.wiring.listNewlyGone(nil, nil) // Every peer that is not dead yet is about to be gone.
		servedByPeers = n.flows.OpenFlowsOf(allPeers)
	})
	resetHere := n.endFlows(ctx, flowsync.EndRequest{All: true}, datapath.SpareNone)
	if resetHere > 0 || len(servedByPeers) > 0 {
		time.Sleep(resetTime + n.longestRoundTrip())
		n.host.Datapath.ForgetEnded()
	}
	n.flows.ReconcileBothWays(ctx, peers)

	// A peer may have failed to reset its clients. So this host forgets its peers, and makes each of these clients send
	// a packet. That packet is no longer forwarded, and this host replies to it with a reset.
	n.locked(n.forgetPeers)
	n.flows.Solicit(servedByPeers)
	if len(servedByPeers) > 0 {
		time.Sleep(resetTime)
	}
}

// forgetPeers takes all peers from the engine and the datapath, and tells the datapath that no router will adopt its
// flows. The caller holds mu.
func (n *router) forgetPeers() {
	n.wiring.peers = nil
	n.wiring.isFinal = true
	n.publish(func(v *view) { v.cluster = new(cluster.Output) })
	_ = n.wire(n.current.Load()) // The datapath is closed next in any case.
}

// serveEnd is the other side of endFlows. It ends the connections that this host serves for a peer whose router stops.
func (n *router) serveEnd(_ context.Context, caller string, request flowsync.EndRequest) (struct{}, error) {
	// The wiring has the peer without the addresses that it must not claim.
	n.mu.Lock()
	peer := n.wiring.peers[caller]
	n.mu.Unlock()
	if len(peer.Frontends) == 0 {
		return struct{}{}, nil
	}
	n.servers.stop(caller) // The servers that Node.Serve runs for the caller close their connections themselves.
	spare := func(inner dpr.FlowKey, idle time.Duration) bool {
		if !request.All && n.servers.spareBusy(inner, idle) {
			return true
		}
		// At a shared address, another host may have redirected the connection.
		return n.findEntryHost(inner) != caller
	}
	_, err := n.host.Datapath.Abort(peer.Frontends, spare)
	return struct{}{}, err
}

// findEntryHost returns the peer that has redirected a connection here, or "" for this host's own clients. A frontend
// that several hosts claim has no known entry host.
func (n *router) findEntryHost(inner dpr.FlowKey) (id string) {
	dialled := n.host.Datapath.OuterTuple(inner).Frontend.Addr()
	isOwnClient := dialled == inner.Frontend.Addr()
	if isOwnClient {
		return ""
	}
	peers := n.view.Load().cluster.Peers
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
