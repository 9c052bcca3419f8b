package controlplane

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// closeDelay is how long the connections outlast a failed check. A client that is reset dials again at once, so all entry
// hosts must have heard of the failure by then. An idle one reads its reports up to 250 ms late.
const closeDelay = 500 * time.Millisecond

// closeServed enforces Service.CloseIfUnhealthy, like HAProxy's on-marked-down shutdown-sessions, for a server whose check
// has just gone from passed to failed. It aborts the server's sockets, and the resets take the way of any reply. An
// unreachable host cannot do that, so its entry hosts reset the clients; see flowsync.Syncer.ResetRedirected.
//
// It acts once, and only if the clients would now get a healthy peer, or the service has RefuseIfNoneHealthy. So by
// default a failure of all hosts ends nothing. Neither does a drain, or a router's restart.
//
// Limit: these cases need a coincidence, and are accepted.
//
//   - All servers fail together, and one failed check is enough. The first host to notice may reset its clients, since
//     no peer has been checked again yet. A Fall of 2 or more prevents that.
//   - The entry host also takes over the unreachable host's addresses. Its clients' resets may come up to 2 s later,
//     when it has learnt its peers' connections.
//   - Only some of an entry host's TCP services have the setting, and that host loses its flows, as in a reboot, while
//     a peer is unreachable. The other services' connections to that peer are reset, too, before the peer is dead.
//   - The unreachable host returns. Its server has got no reset, and keeps the idle connections unless it sends
//     keepalives.
func (r *Run) closeServed(ctx context.Context, s spec.Service) {
	if !s.CloseIfUnhealthy || !cadence.Sleep(ctx, closeDelay) {
		return
	}
	st := r.state.Load()
	failsOpen := !s.RefuseIfNoneHealthy && !r.hasAlternative(ctx, st, s.Name)
	if failsOpen || r.monitor.Health(s.Name).Healthy {
		return
	}
	r.table.MarkClosed(s.Name) // The dialers close their own connections, which are spared here like direct ones.
	spared := control.Constraints{Direct: st.listDirect(&s)}
	n, err := r.parts.Network.AbortClients(func(f dpr.FlowKey) bool {
		return s.HasPort(f.Frontend.Port()) && subnet.Covered(s.Addrs, f.Frontend.Addr()) && !spared.ListsAsDirect(f.Client.Addr())
	})
	log := st.spec.Logger.With("event", "connections-closed", "service", s.Name, "connections", n)
	if err != nil {
		log.Warn("the server fails its check, but not all its connections could be reset: see close_if_unhealthy in docs/FAULTS.md", "err", err)
	} else if n > 0 {
		log.Warn("connections were reset because the server fails its check")
	}
}

// hasAlternative reports whether this host's clients would get a healthy peer. It asks the peers, since hosts that fail
// together conclude so one after the other, and the last one's report still says that it is healthy.
func (r *Run) hasAlternative(ctx context.Context, st *loopState, service string) bool {
	isExcluded := func(host string) bool {
		return slices.ContainsFunc(st.Exclusions, func(x checks.Exclusion) bool {
			return x.Service == service && x.Host == host && !x.Frontend.IsValid()
		})
	}
	return isExcluded(st.spec.ID) && slices.ContainsFunc(st.cluster.Peers, func(p cluster.Peer) bool {
		if p.State != cluster.Alive || frontends.FindService(p.Member, service) == nil || isExcluded(p.ID) {
			return false
		}
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		isUp := true // A peer of an older release refuses the call, and then its report counts.
		_ = r.channel.Call(ctx, targetOf(p.Member), pathIsUp, service, &isUp)
		return isUp && ctx.Err() == nil
	})
}

// listDirect returns the clients of a service that always get the host that they dial.
func (st *loopState) listDirect(s *spec.Service) []netip.Prefix {
	direct := slices.Clone(s.Direct)
	for _, p := range st.cluster.Peers {
		if !s.BalancePeers && p.State != cluster.Left {
			direct = slices.Concat(direct, subnet.Prefixes(p.Frontends...), subnet.Prefixes(p.Node.Addr()))
		}
	}
	return direct
}
