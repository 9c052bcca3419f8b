package node

import (
	"maps"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/cadence"
)

// A peer that is gone leaves two kinds of connections to reset. For those that this host has redirected to the peer, it
// solicits the clients: it prompts each to send a packet, which is answered with a reset. Those that this host serves
// at the peer's addresses are aborted. Either may take many seconds. So the wiring only notes what is due, and the loop
// does it in the background.

// An abort resets the connections that this host serves at the orphans: the frontends that no host has any more. The
// resets are sent from those addresses, so the engine and the datapath keep the addresses until the abort is over.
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

// forgetEndedAborts removes the aborts that are over. If there were any, it marks the peers to be applied again, so
// that the engine and the datapath forget the orphaned addresses.
func (w *wiring) forgetEndedAborts() {
	before := len(w.aborts)
	w.aborts = slices.DeleteFunc(w.aborts, func(a *abort) bool { return a.isOver.Load() })
	if len(w.aborts) < before {
		w.peersApplied = false
	}
}

// addOrphans adds the orphaned addresses of the aborts to their former owners in peers, so that resets can still be
// sent from them. It skips an address that this host or some peer has again. An owner that is missing from peers is
// appended as a dead peer. It changes the elements of peers, and returns the extended list.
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

// startResets starts, in the background, the resets that the wiring has noted: it prompts the clients in
// wiring.unsolicited to send a packet, and runs the new aborts. A prompted client whose connection is gone gets a
// reset, since the datapath no longer forwards its packets.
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

// usualHold is how long a new router usually drops the packets of unknown connections.
func (c *Config) usualHold() time.Duration { return 4 * joinPeriods * c.Period }

// startResetOfLost acts on a peer's new router. If the whole host has rebooted, it has lost its connections, and their
// clients need a reset.
func (l *loop) startResetOfLost(p *cluster.Peer) {
	if l.restarted == nil {
		l.restarted = make(map[string]time.Time)
	}
	maps.DeleteFunc(l.restarted, func(_ string, at time.Time) bool { return time.Since(at) >= l.cfg.usualHold() })
	l.restarted[p.ID] = time.Now()
	l.calls.Go(l.ctx, func() { l.flows.ResetLost(l.ctx, targetOf(p.Member), l.cfg.usualHold(), l.cfg.gracePeriod()) })
}

// mayHaveRebooted reports whether a peer may have a new router whose flows startResetOfLost has not listed yet. A routine
// query to such a peer takes the lost flows out of the table, so that list would lack them. The query's caller must
// solicit their clients.
func (l *loop) mayHaveRebooted(p *cluster.Peer) bool {
	if p == nil {
		return false
	}
	return p.State != cluster.Alive || time.Since(l.restarted[p.ID]) < l.cfg.usualHold()
}
