package node

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/flowsync"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/util/cadence"
	"github.com/carom-dpr/carom/internal/util/panics"
)

// Shutdown leaves the cluster gracefully, and closes the node. The servers must keep running until it returns.
// Like Close, it waits for running calls of the functions in Config, so these must not call it.
//
// It sends new connections and this host's UDP flows to the peers, and closes the listeners once the peers know. Then
// it waits until the connections that the listeners have accepted are closed, and until no connection needs the router.
// Redirected connections need it unless they survive it; see Config.Pin. If they do need it, this host redirects no
// more, so that new clients are refused and try another address, and it asks its peers to end the connections that
// they serve for it. An unfinished handshake is awaited for two seconds. The packet connections are closed last.
//
// A QUIC server is the exception: only it can end its connections, and no peer could continue them. So call
// [Node.Drain], shut the server down, close its socket, and call Shutdown last. While that socket is open, Shutdown
// moves none of its flows, and waits until they have been silent for two seconds.
//
// Servers under [Node.Serve] close their connections themselves, here and on the peers. Of other servers, a connection
// is ended once it is idle: its server has sent the last data, and both ends have been silent for two seconds since.
// So a client that waits for a slow response is spared, unless the server has sent something after the request, such
// as the start of a stream or an HTTP/2 control frame. Only Linux can tell that a connection is idle.
//
// If ctx is done first, Shutdown resets the connections that still need the router, at both ends, and returns ctx's
// error. That usually takes a fraction of a second. Other accepted connections stay open. Always give ctx a deadline,
// since a busy connection or a redirected UDP flow may never end.
//
// If the next program is waiting for the router, and listens on a shared socket or with SO_REUSEPORT, it
// gets the router as soon as the listeners are closed, and adopts all connections, unless Config.NoPin is set.
func (n *Node) Shutdown(ctx context.Context) error {
	ctx = orBackground(ctx)
	n.wasShutDown.Store(true)
	n.leave()
	select {
	case <-n.ended:
	case <-ctx.Done():
		if r, _ := n.running(); r != nil {
			n.endQUIC(r)
		}
		return errors.Join(ctx.Err(), n.Close())
	}
	n.closeSockets(isListener)
	for !n.accepted.endIdle(n.servers.spareBusy) && n.stopped.Err() == nil {
		if !cadence.Sleep(ctx, drainPollInterval) {
			return errors.Join(ctx.Err(), n.Close())
		}
	}
	return n.Close()
}

const (
	// flowIdleLimit is how long a flow must be silent to count as idle. A UDP flow has no other end.
	flowIdleLimit = 2 * time.Second
	// lingerTime is how long a router that is about to end waits for connections that would survive it. Short
	// ones then need no adoption, and leave nothing pinned.
	lingerTime = 300 * time.Millisecond
	// resetTime is how long a router that ends lets resets pass through it.
	resetTime = 50 * time.Millisecond
)

// drainRouter drains the host, and returns when the router may end, or ctx is done.
func (n *Node) drainRouter(ctx context.Context, r *router) {
	if ctx.Err() != nil {
		return
	}
	r.drainMore(StopServing)
	isUDPMoving := n.moveUDPFlows(r)
	// A listener that closes resets the connections in its queue, so at that time none may be in flight to this host.
	if n.hasListeners() && !cadence.Sleep(ctx, joinPeriods*r.cfg.Period) {
		return
	}
	n.closeSockets(isListener)
	// The program's own connections stay with it if a successor takes the router.
	isServing := func() bool {
		if n.hasSuccessor(r) {
			return false
		}
		return !n.accepted.endIdle(n.servers.spareBusy) || r.isServingQUIC()
	}
	survive := func() bool { return r.connectionsSurvive(n.hasSuccessor(r)) }
	for survive() && (isServing() || isUDPMoving()) { // new connections would survive, too, so redirecting goes on
		if !cadence.Sleep(ctx, drainPollInterval) {
			return
		}
	}
	r.drainMore(StopRedirecting)
	var took time.Duration // a round lists all sockets of several hosts, so it is followed by a pause that is as long
	for began, lastNeeded := time.Now(), time.Now(); cadence.Sleep(ctx, drainPollInterval+took); {
		roundBegan, survives := time.Now(), survive()
		// A server may outlast the router. While any translated connection has an entry, a new client of that server
		// can get another port, and come to need the router.
		isSettled := survives || r.host.Datapath.ForgetEnded()
		if !survives {
			r.endFlows(ctx, flowsync.EndRequest{}, n.servers.spareBusy)
		}
		hasLingered := survives && time.Since(began) >= lingerTime
		if isServing() || !hasLingered && r.hasActiveFlow(isRedirected) {
			lastNeeded = time.Now()
		} else if isSettled || roundBegan.Sub(lastNeeded) >= flowIdleLimit { // an unfinished handshake must not hold up the stop
			n.endQUIC(r)
			return
		}
		took = time.Since(roundBegan)
	}
}

// moveUDPFlows reports the UDP servers as gone while they still respond, so that each entry host moves their flows
// without a pause. It returns a function that reports whether that is still going on. QUIC is left to endQUIC.
func (n *Node) moveUDPFlows(r *router) (isMoving func() bool) {
	if n.isHandingOver(r) {
		return func() bool { return false }
	}
	for _, s := range r.current.Load().Services {
		if s.Proto == dpr.UDP && !s.QUIC {
			r.setClosed(s.Name, true)
		}
	}
	began := time.Now()
	return func() bool {
		mayOwnMove := time.Since(began) < flowIdleLimit // this host's own clients stay if no peer can serve them
		return r.hasActiveFlow(func(f *dpr.FlowInfo) bool {
			return f.Proto == dpr.UDP && f.Peer == "" && (mayOwnMove || isRedirected(f))
		})
	}
}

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
	return n.hasActiveFlow(func(f *dpr.FlowInfo) bool { return isOpen[f.Service] && f.Peer == "" && !f.Unreplied })
}

// endQUIC closes the node's QUIC sockets while the router can still report that. A client may open its next connection
// from the same port, and the entry host would otherwise keep sending that flow here.
func (n *Node) endQUIC(r *router) {
	if n.isHandingOver(r) {
		return
	}
	for _, s := range r.current.Load().Services {
		if !s.QUIC {
			continue
		}
		for _, socket := range n.socketsOf(s.Name) {
			n.closeSocket(socket)
		}
		if !r.monitor.IsListening(s.forChecks()) { // a server may have closed a socket of its own since the last check
			r.setClosed(s.Name, true)
		}
	}
}

// isHandingOver reports whether the next program takes over the router together with its flows.
func (n *Node) isHandingOver(r *router) bool { return r.connectionsSurvive(true) && n.hasSuccessor(r) }

// hasSuccessor reports whether another program waits for the router, and has a server for one of the services.
// Neither is enough: the program may have other services, and an init system may hold the socket.
func (n *Node) hasSuccessor(r *router) (found bool) {
	_ = n.namespace.do(func() error { // if that fails, the shutdown only takes longer
		found = isSuccessorWaiting()
		return nil
	})
	if !found {
		return false
	}
	services := r.current.Load().Services
	for i := range services {
		if r.monitor.IsListening(services[i].forChecks()) {
			return true
		}
	}
	return false
}

// mustReset reports whether a router that ends now must reset its redirected connections, because no other router will
// carry them on. A node that has neither been shut down nor had a listener runs beside its servers, as the command does,
// and is likely to be restarted.
func (n *Node) mustReset(r *router) bool {
	isLeaving := n.wasShutDown.Load() || n.hasListened() && n.leaving.Err() != nil
	return isLeaving && !r.connectionsSurvive(n.hasSuccessor(r))
}

func (n *Node) hasListened() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.listened) > 0
}

// connectionsSurvive reports whether redirected connections would outlast this router, given whether another follows.
func (n *router) connectionsSurvive(hasSuccessor bool) bool {
	if n.host.datapathKind == Userspace {
		return hasSuccessor && !n.cfg.NoPin
	}
	return n.host.pinned
}

// isRedirected reports whether the router forwards or translates a flow.
func isRedirected(f *dpr.FlowInfo) bool {
	return f.Peer != "" || f.Inner != dpr.FlowKey{} && f.Inner != f.FlowKey
}

// hasActiveFlow reports whether a flow that matches is still in use.
func (n *router) hasActiveFlow(match func(*dpr.FlowInfo) bool) bool {
	flows, err := n.Connections()
	if err != nil {
		return n.usage.count(n.current.Load().Services) != status.Conns{}
	}
	for f := range flows {
		var socket [1]flowstate.SocketState
		switch {
		case !match(&f) || f.State == flowstate.Closed:
		case f.Proto == dpr.UDP || f.State == flowstate.Embryonic:
			if f.Idle < flowIdleLimit {
				return true
			}
		// A socket may be gone without a packet that says so, if its client has never closed it.
		case f.Peer != "" || n.host.Datapath.SocketStates([]dpr.FlowKey{f.FlowKey}, socket[:]) != nil || socket[0] != flowstate.SocketGone:
			return true
		}
	}
	return false
}

// endFlows asks the peers to end the connections that they serve for this host. Meanwhile it resets the translated
// connections that this host serves, unless they are spared, and returns their number.
func (n *router) endFlows(ctx context.Context, request flowsync.EndRequest, spare datapath.Spare) (ended int) {
	ctx, cancel := context.WithTimeout(ctx, shutdownCallTimeout)
	defer cancel()
	var asking panics.Group
	defer asking.Wait()
	asking.Go(ctx, func() { n.flows.EndRedirected(ctx, listAlive(n.view.Load().cluster), request) })
	var frontends []netip.Addr
	n.locked(func() { _, frontends = n.wiring.listOrphanedAddrs(n.current.Load(), nil, nil) })
	frontends = append(frontends, n.current.Load().frontendAddrs()...) // its own clients may have got another port
	ended, err := n.host.Datapath.Abort(frontends, spare)
	if err != nil && n.loggedErrors.IsNew(err.Error(), time.Now()) {
		n.cfg.Logger.Warn("cannot reset the connections that this host serves for its peers: their clients may wait for half a minute", "err", err)
	}
	return ended
}

// takeLeave is the last work of a router that can still forward packets and respond to its peers.
func (n *router) takeLeave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, shutdownCallTimeout)
	defer cancel()
	peers := listAlive(n.view.Load().cluster)
	if !n.mustReset() {
		n.flows.ReconcileBothWays(ctx, peers)
		return
	}
	n.host.Datapath.ForgetEnded() // a client that got another port after the resets would hang
	var lost []dpr.FlowKey
	n.locked(func() { lost = n.flows.OpenFlowsOf(n.wiring.listNewlyGone(nil, nil)) })
	if n.endFlows(ctx, flowsync.EndRequest{All: true}, datapath.SpareNone)+len(lost) > 0 {
		time.Sleep(resetTime)
		n.host.Datapath.ForgetEnded()
	}
	n.flows.ReconcileBothWays(ctx, peers)

	// A peer may have failed to reset its clients. Without peers, this host replies to their next packet with a reset.
	n.locked(func() {
		n.wiring.peers, n.wiring.isFinal = nil, true
		n.publish(func(v *view) { v.cluster = new(cluster.Output) })
		_ = n.wire(n.current.Load()) // the datapath is closed next in any case
	})
	if n.flows.Solicit(lost); len(lost) > 0 {
		time.Sleep(resetTime)
	}
}

// serveEnd ends the connections that this host serves for a peer whose router stops.
func (n *router) serveEnd(_ context.Context, caller string, request flowsync.EndRequest) (_ struct{}, err error) {
	n.mu.Lock()
	peer := n.wiring.peers[caller] // without the addresses that it must not claim
	n.mu.Unlock()
	if len(peer.Frontends) == 0 {
		return
	}
	n.servers.stop(caller)
	_, err = n.host.Datapath.Abort(peer.Frontends, func(inner dpr.FlowKey, idle time.Duration) bool {
		return !request.All && n.servers.spareBusy(inner, idle) || n.findEntryHost(inner) != caller
	})
	return
}

// findEntryHost returns the peer that has redirected a connection here, or "" for this host's own clients. A frontend
// that several hosts claim has no known entry host, so that no peer can end the connections of another.
func (n *router) findEntryHost(inner dpr.FlowKey) (id string) {
	dialled := n.host.Datapath.OuterTuple(inner).Frontend.Addr()
	if dialled == inner.Frontend.Addr() {
		return ""
	}
	peers := n.view.Load().cluster.Peers
	for i := range peers {
		switch p := &peers[i]; {
		case p.State >= cluster.Dead && !p.HasStandby || !subnet.Covered(p.Frontends, dialled):
		case id != "":
			return ""
		default:
			id = p.ID
		}
	}
	return id
}
