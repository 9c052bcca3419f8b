package wiring

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/auth/clusterkey"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// wirePeers gives the engine and the tunnel the peers and the routes to them, if these have changed.
func (w *Wiring) wirePeers(want *Desired) error {
	arePeersNew, err := w.updatePeers(want)
	if err != nil {
		return err
	}
	hasAbortEnded := w.forgetEndedAborts()
	before := w.applied.Routes
	if arePeersNew || w.due >= Routes {
		w.applied.Probed = w.Prober.Results()
		w.applied.Routes = w.measureRoutes()
	}
	w.due = Nothing
	if arePeersNew || hasAbortEnded || w.peersErr != nil || !maps.Equal(before, w.applied.Routes) {
		w.peersErr = w.applyPeers(want.Keys)
	}
	return w.peersErr
}

// updatePeers computes the peers again if this host's addresses or the cluster's peers have changed, and reports whether
// it has. It notes the resets of the connections whose serving host is gone, and of those at frontends that no host has
// any more.
func (w *Wiring) updatePeers(want *Desired) (arePeersNew bool, err error) {
	reported, dead := listPeers(want.Cluster)
	standbys := findStandbys(want.Cluster)
	isHostSame := w.due < Peers && want.Own == w.own
	areFatesSame := maps.Equal(w.applied.Dead, dead) && maps.Equal(w.standbys, standbys)
	if isHostSame && areFatesSame && maps.EqualFunc(w.reported, reported, sameWiring) {
		return false, nil
	}
	peers, err := want.Own.FilterPeers(w.Network, reported, w.Log)
	if err != nil {
		return false, err
	}
	w.aliasWarning.Update(reported, peers, w.Log)

	if !want.Final { // A router that ends for good has made its resets.
		w.unprompted = append(w.unprompted, w.Flows.OpenFlowsOf(w.applied.listNewlyGone(peers, dead))...)
		w.noteOrphans(w.applied.listOwnersAndOrphans(want.Own.Addrs(), peers, reported))
	}
	w.own = want.Own
	w.reported = reported
	w.standbys = standbys
	w.applied.Peers = peers
	w.applied.Dead = dead
	return true, nil
}

// applyPeers gives the peers and their routes to the engine, the prober, the notifier and the tunnel. It stores them for
// the datapath's next state.
func (w *Wiring) applyPeers(keys []clusterkey.Signer) error {
	all, routerCount := w.describePeers()
	if err := w.Engine.Control().SetPeers(all); err != nil {
		return err
	}
	w.applied.EnginePeers = all
	w.applied.Version++
	w.shared = w.sharedMTUs()

	// The list ends with the dead peers. They have no router to which anything could be sent.
	routers := all[:routerCount]
	w.Prober.SetPeers(w.own, keys, routers, w.applied.Peers)
	w.Notifier.SetPeers(routers)
	if err := w.Tunnel.SetPeers(routers); err != nil {
		return fmt.Errorf("tunnels to peers: %w", err)
	}
	return nil
}

// PeerID returns the engine's ID of a peer, or dpr.NoPeer.
func (a *Applied) PeerID(host string) dpr.PeerID {
	if i := slices.IndexFunc(a.EnginePeers, func(p dpr.Peer) bool { return p.Name == host }); i >= 0 {
		return a.EnginePeers[i].ID
	}
	return dpr.NoPeer
}

// Living returns the IDs of the peers that are not dead.
func (a *Applied) Living() map[string]bool { return a.listNewlyGone(nil, nil) }

// listNewlyGone returns the IDs of the peers in a.Peers that were not dead so far, and are now in dead or missing from
// next.
func (a *Applied) listNewlyGone(next map[string]reports.Member, dead map[string]bool) map[string]bool {
	gone := make(map[string]bool)
	for id := range a.Peers {
		_, stays := next[id]
		wasGone := a.Dead[id]
		isGone := !stays || dead[id]
		if isGone && !wasGone {
			gone[id] = true
		}
	}
	return gone
}

// listOwnersAndOrphans returns the peers that have given up a frontend, and the orphans: the frontends that no host
// has any more. next is about to replace a.Peers, and reported is what next was filtered from.
//
// A peer gives up one frontend by dropping it from its report. A peer that is missing from next gives up all its
// frontends, since nobody has taken them over.
func (a *Applied) listOwnersAndOrphans(own []netip.Addr, next, reported map[string]reports.Member) (owners []string, addrs []netip.Addr) {
	for id, m := range a.Peers {
		_, stays := next[id]
		isStillListed := func(addr netip.Addr) bool { return stays && slices.Contains(reported[id].Frontends, addr) }
		givenUp := slices.DeleteFunc(slices.Clone(m.Frontends), isStillListed)
		if len(givenUp) > 0 {
			owners = append(owners, id)
			addrs = append(addrs, givenUp...)
		}
	}
	// An address is no orphan if this host or another peer has it.
	kept := own
	for _, m := range next {
		kept = append(kept, m.Frontends...)
	}
	isKept := func(addr netip.Addr) bool { return slices.Contains(kept, addr) }
	return owners, slices.DeleteFunc(addrs, isKept)
}

// listPeers returns, by ID, the peers that the engine and the datapath must know, and which of these are dead. A dead
// peer is included only while it has a standby (cluster.Peer.HasStandby), because the connections to its frontends then
// go on.
func listPeers(out *cluster.Output) (peers map[string]reports.Member, dead map[string]bool) {
	peers = make(map[string]reports.Member, len(out.Peers))
	dead = make(map[string]bool)
	for i := range out.Peers {
		p := &out.Peers[i]
		switch {
		case p.State != cluster.Dead && p.State != cluster.Left:
			peers[p.ID] = *p.Member
		case p.HasStandby:
			peers[p.ID] = *p.Member
			dead[p.ID] = true
		}
	}
	return peers, dead
}

// sameWiring reports whether two reports of a peer agree in its addresses, and in the IDs, frontends and Full flags of
// its services. The components then need no update. A restart of the peer needs no update either: if only the router
// restarted, the flows continue; if the host rebooted, its kernel resets them.
func sameWiring(a, b reports.Member) bool {
	sameService := func(x, y reports.ServiceReport) bool {
		return x.ID == y.ID && x.Full == y.Full && slices.Equal(x.Frontends, y.Frontends)
	}
	sameAddrs := a.Node == b.Node && slices.Equal(a.Frontends, b.Frontends)
	return sameAddrs && slices.EqualFunc(a.Services, b.Services, sameService)
}

// describePeers returns the peers as the engine needs them. The first withRouters of them are not dead, so their
// routers may be running. The dead peers follow. Addresses that a peer has taken over are listed with that peer, and
// not with their owner.
func (w *Wiring) describePeers() (list []dpr.Peer, withRouters int) {
	var routers, dead []dpr.Peer
	for _, id := range slices.Sorted(maps.Keys(w.applied.Peers)) {
		m := w.applied.Peers[id]
		r := w.applied.Routes[id]
		p := dpr.Peer{
			Name:         id,
			Node:         m.Node,
			Addrs:        m.Frontends,
			Counterparts: w.own.Counterparts(&m),
			MTU:          r.MTU,
			Mode:         r.Mode,
			NoRelay:      r.noRelay,
			RoundTrip:    r.allowance,
		}
		if w.applied.Dead[id] {
			p.Dead = true
			dead = append(dead, p)
		} else {
			routers = append(routers, p)
		}
	}
	list = slices.Concat(routers, dead)
	w.giveToStandbys(list)
	return w.addOrphans(list), len(routers)
}

// giveToStandbys moves the frontends that peers have taken over from their owners to those peers. A standby is the entry
// host of their flows, so relayed replies and refusals must go to it.
func (w *Wiring) giveToStandbys(peers []dpr.Peer) {
	for i := range peers {
		owner := &peers[i]
		name, isTaken := w.standbys[owner.Name]
		if !isTaken {
			continue
		}
		if j := slices.IndexFunc(peers, func(p dpr.Peer) bool { return p.Name == name }); j >= 0 {
			moveFrontends(owner, &peers[j], peers)
		}
	}
}

// moveFrontends moves the owner's addresses, and their entries in Counterparts, to its standby. An address that another
// of the peers also has is removed from the owner but not given to the standby, since nobody takes such an address
// over.
func moveFrontends(owner, standby *dpr.Peer, peers []dpr.Peer) {
	addrs := slices.Clone(owner.Addrs)
	counterparts := slices.Clone(owner.Counterparts)
	owner.Addrs = nil
	owner.Counterparts = nil

	addrs = slices.DeleteFunc(addrs, func(a netip.Addr) bool {
		return slices.ContainsFunc(peers, func(p dpr.Peer) bool { return slices.Contains(p.Addrs, a) })
	})
	counterparts = slices.DeleteFunc(counterparts, func(c dpr.Counterpart) bool { return !slices.Contains(addrs, c.Frontend) })
	standby.Addrs = slices.Concat(standby.Addrs, addrs)
	standby.Counterparts = slices.Concat(standby.Counterparts, counterparts)
}

// findStandbys returns, by the owner's ID, the ID of the peer whose report says that it has taken over the owner's
// addresses. Such a claim is ignored if the owner is alive, if this host has a takeover of the owner itself, or if the
// claimant is unreachable, dead or retired. Among several claimants, an alive one goes before one whose reports are
// late.
func findStandbys(out *cluster.Output) map[string]string {
	standbys := make(map[string]string)
	for i := range out.Peers {
		standby := &out.Peers[i]
		if len(standby.Takeovers) == 0 || standby.State >= cluster.Unreachable {
			continue
		}
		for j := range out.Peers {
			owner := &out.Peers[j]
			isOpenToClaims := owner.State != cluster.Alive && owner.Takeover.Phase == cluster.Idle
			isBest := standbys[owner.ID] == "" || standby.State == cluster.Alive
			if i != j && isOpenToClaims && isBest && slices.Contains(standby.Takeovers, reports.HashHost(owner.ID)) {
				standbys[owner.ID] = standby.ID
			}
		}
	}
	return standbys
}
