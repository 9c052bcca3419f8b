package node

import (
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// A host that is gone leaves two kinds of connections to reset. This host solicits the clients of those that it has
// redirected there, and aborts those that it serves at the host's addresses. Either may take many seconds. So the wiring
// only notes what is due, and the loop does it in the background.

// An abort resets the connections at the orphans: the frontends that no host has any more. The resets are sent from those
// addresses, so the engine and the datapath keep them until it is over.
type abort struct {
	orphans   []netip.Addr
	owners    []formerOwner
	isStarted bool
	isOver    atomic.Bool
}

// A formerOwner is a peer as it was before it gave up some frontends.
type formerOwner struct {
	reports.Member
	route route
}

// noteOrphans adds an abort for the frontends that no host has any more, if there are any. startResets later resets the
// connections at them. Call it while w.peers still has their former owners.
func (w *wiring) noteOrphans(owners []string, orphans []netip.Addr) {
	if len(orphans) == 0 {
		return
	}
	a := &abort{orphans: orphans}
	for _, id := range owners {
		a.owners = append(a.owners, formerOwner{Member: w.peers[id], route: w.routes[id]})
	}
	w.aborts = append(w.aborts, a)
}

// forgetEndedAborts lets go of the orphans whose connections have been reset.
func (w *wiring) forgetEndedAborts() {
	before := len(w.aborts)
	w.aborts = slices.DeleteFunc(w.aborts, func(a *abort) bool { return a.isOver.Load() })
	if len(w.aborts) < before {
		w.peersApplied = false
	}
}

// addOrphans gives the orphans of the aborts back to their owners. An owner that is no peer any more is appended as a dead one.
func (w *wiring) addOrphans(peers []dpr.Peer) []dpr.Peer {
	for _, a := range w.aborts {
		for i := range a.owners {
			owner := &a.owners[i]
			isNoOrphan := func(addr netip.Addr) bool {
				return !slices.Contains(a.orphans, addr) || slices.Contains(w.setup.frontendAddrs(), addr)
			}
			former := dpr.Peer{Addrs: slices.DeleteFunc(slices.Clone(owner.Frontends), isNoOrphan), Counterparts: w.own.Counterparts(&owner.Member)}
			at := slices.IndexFunc(peers, func(p dpr.Peer) bool { return p.Name == owner.ID })
			if at < 0 {
				at = len(peers)
				peers = append(peers, dpr.Peer{Name: owner.ID, Node: owner.Node, MTU: owner.route.mtu, Mode: owner.route.mode, Dead: true})
			}
			moveFrontends(&former, &peers[at], peers)
		}
	}
	return peers
}

// startResets starts the resets that the wiring has noted. The datapath no longer forwards the packets of the clients to
// solicit, so their replies are answered with resets.
func (l *loop) startResets() {
	if flows := l.wiring.unsolicited; len(flows) > 0 {
		l.wiring.unsolicited = nil
		l.calls.Go(l.ctx, func() { l.flows.Solicit(l.ctx, flows) })
	}
	for _, a := range l.wiring.aborts {
		if a.isStarted {
			continue
		}
		a.isStarted = true
		var owners []string
		for i := range a.owners {
			owners = append(owners, a.owners[i].ID)
		}
		l.calls.Go(l.ctx, func() {
			l.flows.Abort(owners, a.orphans)
			cadence.Sleep(l.ctx, resetTime) // In user space, the last resets are still on their way to the engine.
			a.isOver.Store(true)
		})
	}
}
