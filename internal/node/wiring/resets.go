package wiring

import (
	"context"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A peer that is gone leaves two kinds of connections to reset. For those that this host has redirected to the peer, it
// prompts each client to send a packet, which is answered with a reset. Those that this host serves
// at the peer's addresses are aborted. Either may take many seconds. So Apply only notes what is due, and
// the caller of TakeResets does it in the background.
//
// Limit: in these cases an idle connection gets no reset, and only keepalives end it.
//
//   - The serving host dies, and the entry host's firewall drops invalid packets, with nf_conntrack_tcp_loose=0. The
//     entry host can then reset few or none of its clients.
//   - The entry host dies without a takeover, and the serving host's kernel lacks CONFIG_INET_DIAG_DESTROY. The
//     server's sockets then stay open.
//   - "carom forget" retires an entry host that still has its address, behind a source filter. The serving hosts close
//     their ends, but cannot send from that address. "carom remove --force" on the retired host resets the clients.

// ResetTime is how long a router goes on forwarding after it has caused connections to be reset, so that the resets can
// still pass through it to their clients.
const ResetTime = 50 * time.Millisecond

// An abort resets the connections that this host serves at the orphans: the frontends that no host has any more. The
// resets are sent from those addresses, so the engine and the datapath keep the addresses until the abort is over.
type abort struct {
	orphans   []netip.Addr
	ownerIDs  []string
	owners    []formerOwner
	isStarted bool
	isOver    atomic.Bool
}

// A formerOwner is a peer as it was before it gave up some frontends.
type formerOwner struct {
	reports.Member
	route Route
}

// noteOrphans adds an abort for the frontends that no host has any more, if there are any.
// Call it while the applied peers still include their former owners.
func (w *Wiring) noteOrphans(owners []string, orphans []netip.Addr) {
	if len(orphans) == 0 {
		return
	}
	a := &abort{orphans: orphans, ownerIDs: owners}
	for _, id := range owners {
		a.owners = append(a.owners, formerOwner{Member: w.applied.Peers[id], route: w.applied.Routes[id]})
	}
	w.aborts = append(w.aborts, a)
}

// forgetEndedAborts removes the aborts that are over, and reports whether there were any. The engine and the datapath
// can then forget the orphaned addresses.
func (w *Wiring) forgetEndedAborts() bool {
	before := len(w.aborts)
	w.aborts = slices.DeleteFunc(w.aborts, func(a *abort) bool { return a.isOver.Load() })
	return len(w.aborts) < before
}

// addOrphans adds the orphaned addresses of the aborts to their former owners in peers, so that resets can still be
// sent from them. It skips an address that this host or some peer has again. An owner that is missing from peers is
// appended as a dead peer. It changes the elements of peers, and returns the extended list.
func (w *Wiring) addOrphans(peers []dpr.Peer) []dpr.Peer {
	for _, a := range w.aborts {
		for i := range a.owners {
			owner := &a.owners[i]
			isNoOrphan := func(addr netip.Addr) bool {
				return !slices.Contains(a.orphans, addr) || slices.Contains(w.own.Addrs(), addr)
			}
			former := dpr.Peer{Addrs: slices.DeleteFunc(slices.Clone(owner.Frontends), isNoOrphan), Counterparts: w.own.Counterparts(&owner.Member)}
			at := slices.IndexFunc(peers, func(p dpr.Peer) bool { return p.Name == owner.ID })
			if at < 0 {
				at = len(peers)
				peers = append(peers, dpr.Peer{Name: owner.ID, Node: owner.Node, MTU: owner.route.MTU, Mode: owner.route.Mode, Dead: true})
			}
			moveFrontends(&former, &peers[at], peers)
		}
	}
	return peers
}

// TakeResets returns the resets that Apply has noted since the last call, each as work for a goroutine. One prompts the
// clients of lost connections to send a packet, which gets a reset, since the datapath no longer forwards it. The others run
// the new aborts.
func (w *Wiring) TakeResets() (work []func(context.Context)) {
	if flows := w.unprompted; len(flows) > 0 {
		w.unprompted = nil
		work = append(work, func(ctx context.Context) { w.Flows.Prompt(ctx, flows) })
	}
	for _, a := range w.aborts {
		if a.isStarted {
			continue
		}
		a.isStarted = true
		work = append(work, func(ctx context.Context) {
			w.Flows.Abort(a.ownerIDs, a.orphans)
			cadence.Sleep(ctx, ResetTime) // In user space, the last resets are still on their way to the engine.
			a.isOver.Store(true)
		})
	}
	return work
}
