package dpr

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A redirected flow breaks if the Router of its entry host or of its serving host ends. So a Router drains before it
// ends: it lets no more redirected flows begin, waits for those that it has, and resets the rest.
//
// Example: h1's program is told to stop. From then on h1 serves its new clients itself, and its peers send it none. A's
// connection, which h1 forwards to h2, goes on. If that is still open after 8 s, h1 resets both A and h2's server
// (router_reset.go).

const (
	defaultDrainTimeout = 8 * time.Second
	// newsTime is how long the peers may need to learn of this host's drain. Until then, they may still redirect flows
	// here.
	newsTime = time.Second
)

// drain stops new redirects from and to this host, and waits until no flow needs the Router any more, or for
// DrainTimeout. It then resets the connections that are left. It returns early if ctx is done.
func (m *member) drain(ctx context.Context) {
	log := m.Engine.roster.log
	timeout := max(cmp.Or(m.DrainTimeout, defaultDrainTimeout), 0)
	m.Engine.roster.setDraining(true)
	m.Cluster.Drain()
	log.Info("draining", "timeout", timeout)

	waiting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if len(m.Engine.Peers()) > 0 {
		cadence.Sleep(waiting, newsTime)
	}
	for m.isNeeded() && cadence.Sleep(waiting, tickPeriod) {
	}
	if n := m.resets.resetAll(ctx); n > 0 {
		log.Warn("the drain has timed out, so the redirected connections that were still open are reset", "connections", n, "timeout", timeout)
	}
}

// isNeeded reports whether the router's end could break a flow.
func (m *member) isNeeded() bool {
	for f := range m.Engine.endangeredFlows {
		if !f.PeerGone {
			return true
		}
	}
	return false
}

// endangeredFlows yields the flows that the Router's end could break: those that may be redirected, translated or
// relayed, and are not known to be closed. That includes the connections whose client has sent its FIN. Such a client
// may still wait for its response, and an entry host does not see the replies that would tell.
func (e *Engine) endangeredFlows(yield func(Flow) bool) {
	// At an address that the hosts share, a flow that a peer has redirected here needs no translation, so its entry
	// looks like that of a client which has dialled this host. All flows at such an address are therefore yielded.
	shared := e.roster.listSharedFrontends()
	for f := range e.Flows(time.Now()) {
		mayNeedRouter := f.needsRouter() || shared[f.Frontend.Addr()]
		if f.State == flowstate.Closed || !mayNeedRouter {
			continue
		}
		if !yield(f) {
			return
		}
	}
}

// needsRouter reports whether a flow's packets must be redirected, translated or relayed.
func (f *Flow) needsRouter() bool { return f.Inner != f.FlowKey || f.Relayed }

// isOpen reports whether a flow is a TCP connection that is still open, as far as this host can see. A connection whose
// client has sent its FIN counts only if this host serves it, since only the serving host sees that the server has not
// closed yet.
func (f *Flow) isOpen() bool {
	if f.PeerGone {
		return false
	}
	isHalfClosedHere := f.State == flowstate.Closing && f.Inner.Client.IsValid()
	return f.State == flowstate.Established || f.State == flowstate.Unconfirmed || isHalfClosedHere
}

// setDraining sets or clears Constraints.NoRedirects for all services.
func (r *roster) setDraining(isDraining bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isDraining != isDraining {
		r.isDraining = isDraining
		r.tellPolicies(r.registry.currentServices(), r.snapshots)
	}
}

// listSharedFrontends returns the addresses at which clients dial both this host and a peer.
func (r *roster) listSharedFrontends() map[netip.Addr]bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	shared := make(map[netip.Addr]bool)
	for service, own := range frontendsByService(r.registry.currentServices()) {
		for _, h := range r.snapshots[service].snapshot.Hosts {
			for _, addr := range h.Frontends {
				if !h.IsLocal() && slices.Contains(own, addr) {
					shared[addr] = true
				}
			}
		}
	}
	return shared
}
