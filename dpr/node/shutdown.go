package node

import (
	"context"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// Shutdown leaves the cluster without breaking a connection. It sends new connections to the peers, closes
// the listeners once the peers know, and waits until the program has closed all connections that they
// accepted. Then it waits for those that only pass through the router, unless they survive it (see
// Config.Pin), ends the router, and closes the packet connections. When it returns nil, the program may exit.
//
// The server must keep running meanwhile, and close idle connections, as an http.Server does after
// SetKeepAlivesEnabled(false). It may also shut down first, as with http.Server.Shutdown; connections that
// peers have redirected just then are refused.
//
// If the next program is waiting for the router, and listens on a shared socket or with SO_REUSEPORT, it
// gets the router as soon as the listeners are closed, and adopts all connections. With Config.NoPin it
// cannot, and must wait for the redirected ones.
//
// If ctx is done first, Shutdown returns ctx's error, and the shutdown goes on: call it again, or Close.
func (n *Node) Shutdown(ctx context.Context) error {
	n.leave()
	select {
	case <-n.ended:
	case <-ctx.Done():
		return ctx.Err()
	}
	n.closeSockets(isListener)
	for !n.accepted.isEmpty() && n.stopped.Err() == nil {
		if !cadence.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
	return n.Close()
}

// lingerTime is how long a router that is about to end waits for connections that would survive it. Short
// ones then need no adoption, and leave nothing pinned.
const lingerTime = 300 * time.Millisecond

// drainRouter drains the host, and returns when the router may end, or ctx is done.
func (n *Node) drainRouter(ctx context.Context, r *router) {
	if ctx.Err() != nil {
		return
	}
	r.drainMore(StopServing)
	// A listener that closes resets the connections in its queue, so at that time none may be in flight to this host.
	if n.hasListeners() && !cadence.Sleep(ctx, joinPeriods*r.cfg.Period) {
		return
	}
	n.closeSockets(isListener)
	hasSuccessor := n.hasSuccessor(r)
	for ; !hasSuccessor && !n.accepted.isEmpty(); hasSuccessor = n.hasSuccessor(r) {
		if !cadence.Sleep(ctx, drainPollInterval) {
			return
		}
	}
	// As long as clients that dial this host are redirected, some connection will need the router.
	r.drainMore(StopRedirecting)
	for began := time.Now(); cadence.Sleep(ctx, drainPollInterval) && r.hasActiveRedirects(); {
		if time.Since(began) >= lingerTime && r.connectionsSurvive(n.hasSuccessor(r)) {
			return
		}
	}
}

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
