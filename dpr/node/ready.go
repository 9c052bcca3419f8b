package node

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// WaitReady waits until this host can redirect connections to a peer: the peer reports, its server is healthy, and
// the path to it works. That takes at least two report periods. Listeners work before that, so a program need not
// call WaitReady, and a cluster's first host must not insist on it.
//
// If no router can run on this host, WaitReady returns the reason at once. If ctx is done first, the error wraps
// ctx's, and says why no peer is usable; it wraps [ErrRouterRunning] if another program still has the router. If ctx
// has no deadline, WaitReady sets one of 10 s and two report periods.
func (n *Node) WaitReady(ctx context.Context) error {
	ctx = orBackground(ctx)
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, firstReportTimeout+joinPeriods*n.cfg.Load().Period)
		defer cancel()
	}
	for {
		switch r, why := n.running(); {
		case n.leaving.Err() != nil:
			return errLeft
		case r != nil && r.isReady():
			return nil
		case r == nil && !n.willRetry(why):
			return why
		case r == nil && ctx.Err() != nil:
			return fmt.Errorf("%w (%w)", why, ctx.Err())
		case ctx.Err() != nil:
			return fmt.Errorf("node: no peer is usable: %s (%w)", r.explainUnready(), ctx.Err())
		}
		cadence.Sleep(ctx, pollInterval)
	}
}

// isReady reports whether a peer is usable. Without services there is nothing to use one for, so it need only be alive.
func (n *router) isReady() bool {
	v := n.view.Load()
	if v.hasUsablePeer {
		return true
	}
	hasServices := len(n.current.Load().Services) > 0
	isAlive := func(p cluster.Peer) bool { return p.State == cluster.Alive }
	return !hasServices && !v.joining && slices.ContainsFunc(v.cluster.Peers, isAlive)
}

// explainUnready says why no peer is usable, and what to do.
func (n *router) explainUnready() string {
	v := n.view.Load()
	cfg := n.current.Load()
	const maxListed = 3
	var excluded []string
	for _, x := range v.exclusions {
		if x.Host != cfg.ID && len(excluded) < maxListed {
			excluded = append(excluded, fmt.Sprintf("host %q gets no connections of %q: %s", x.Host, x.Service, x.Why))
		}
	}
	ports := fmt.Sprintf("UDP port %d, and UDP and TCP port %d", cfg.ReportPort, cfg.TunnelPort)
	// Several reasons may hold. The most specific comes first.
	switch got := n.transport.Stats(); {
	case v.joining:
		return "the router has only just started, and still listens for its peers"
	case got.Conflicts > 0:
		return fmt.Sprintf("two hosts have the same ID or address (this one is called %q): give each its own", cfg.ID)
	case len(excluded) > 0:
		return strings.Join(excluded, "; ")
	case len(v.cluster.Unverified) > 0:
		return "peers report, but do not respond: see that their peers include this host, and open " + ports
	case len(v.cluster.Peers) > 0:
		return "the peers are down, or have none of this host's services: give a service the same name on all hosts"
	case got.BadTag+got.UnknownKey > 0:
		return "reports arrive with another key: give all hosts the same keys"
	case got.OtherCluster > 0:
		return "reports arrive from another cluster: give all hosts the same cluster name"
	case got.Foreign+got.BadVersion > 0:
		return "reports arrive with another key, cluster name or version: give all hosts the same keys and cluster name"
	case cfg.Transport != nil:
		return fmt.Sprintf("no peer was heard: list a running host among the peers, give all hosts the same transport, and open UDP and TCP ports %d and %d", cfg.ReportPort, cfg.TunnelPort)
	}
	return "no peer was heard: start one, list it among the peers if the network carries no broadcasts, and open " + ports
}
