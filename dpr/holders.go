package dpr

import (
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/flow/conntrack"
	"github.com/carom-dpr/carom/internal/flow/expiry"
	"github.com/carom-dpr/carom/internal/flow/flowtable"
	"github.com/carom-dpr/carom/internal/flow/handshake"
	"github.com/carom-dpr/carom/internal/flow/slots"
)

// A holderCheck finds the connections that still hold a connection slot although their server has closed them, and
// frees those slots. The server's FIN usually shows such an end, but it may be stuck behind data that the client does
// not read. So while clients wait for a slot, the engine looks up the sockets of the slots' holders once a second. It
// also makes one such check after it has inherited connections, since their FINs may have passed the earlier router.
// expiry/slots.go has the rule.
type holderCheck struct {
	mu   sync.Mutex
	due  time.Duration // the earliest time of the next check, on the engine's clock
	page uint64        // the position in the flow table at which the next check goes on
}

// checkHolders frees the slots of closed connections, for each service that is due for a holderCheck. Tick calls it,
// and it acts at most once a second. If BPF counts the slots, checkHolders only tells that datapath to do the check.
func (e *Engine) checkHolders(now time.Duration) {
	check := &e.holders
	if !check.mu.TryLock() {
		return
	}
	defer check.mu.Unlock()
	if now < check.due {
		return
	}
	v := e.view.Load()
	var awaited []uint16
	for i, s := range v.states {
		if !v.balancerOf(uint16(i)).isLimited() {
			continue
		}
		if !s.hasInheritedHolders.Swap(false) && !e.hasWaitingClients(uint16(i), s, now) {
			continue
		}
		check.due = now + expiry.SlotCheckInterval
		if kernel, isInKernel := s.slotPool().(kernelSlots); !isInKernel {
			awaited = append(awaited, uint16(i))
		} else if checker, canCheck := kernel.sockets.Places.(expiry.HolderChecker); canCheck {
			checker.CheckHolders()
		}
	}
	if len(awaited) > 0 && !e.hasOffload && e.sockets.source() != nil {
		e.lookUpHolders(check.listHolders(e.table, awaited), now)
	}
}

// hasWaitingClients reports whether a client may be waiting for a connection slot of a service on this host. Its SYN
// may be queued, here or at a peer, or this host may have dropped its ACK. A peer does not say when its queue is empty.
// But it keeps no SYN for longer than MaxWait (10 s), so only the hosts that were answered "full" within that time
// count.
func (e *Engine) hasWaitingClients(index uint16, s *serviceState, now time.Duration) bool {
	return e.waitingHosts.WasRefusedSince(index, now-handshake.MaxWait) || s.slotPool().Usage(now).Claimed > 0
}

// listHolders returns copies of the entries whose sockets one check looks up: the connections of these services that
// hold a connection slot, or have lost it and may get it back. It reads only a part of a large flow table, and the next
// call goes on from there.
func (c *holderCheck) listHolders(table *trackedFlows, services []uint16) (holders []flowtable.Entry) {
	const pageLen = expiry.MaxSlotLookups / 8
	for read := 0; read < expiry.MaxSlotScan && len(holders)+pageLen <= expiry.MaxSlotLookups; read += pageLen {
		var entries []flowtable.Entry
		entries, c.page = table.Page(c.page, pageLen)
		for i := range entries {
			entry := &entries[i]
			isWanted := conntrack.SlotStateOf(entry) == slots.Connection || mayRegainSlot(entry)
			if isWanted && slices.Contains(services, entry.Key.Service) {
				holders = append(holders, *entry)
			}
		}
		if c.page == 0 {
			break
		}
	}
	return holders
}

// mayRegainSlot reports whether a connection is still open in the flow table, but has lost its connection slot, as when
// a lookup has missed its socket. If the connection exists after all, it must count again. Its next segments would show
// that, but the engine does not see them if the kernel forwards them, so the socket is looked up again.
func mayRegainSlot(entry *flowtable.Entry) bool {
	return conntrack.StateOf(entry) == flowstate.Established && conntrack.IsLocal(entry) && conntrack.SlotStateOf(entry) == slots.None
}

// lookUpHolders asks the kernel for the sockets of some connections, given copies of their entries. It frees the
// connection slot of each one whose socket is closed or gone, and gives the slot back to one that has turned out to be
// open. A lookup that fails changes nothing.
func (e *Engine) lookUpHolders(holders []flowtable.Entry, now time.Duration) {
	keys := make([]flowtable.Key, len(holders))
	for i := range holders {
		keys[i] = holders[i].Key
	}
	for i, found := range e.sockets.findServers(keys) {
		shard, entry := e.table.Find(&keys[i])
		// Another connection may have begun on these ports during the lookup.
		if entry != nil && conntrack.ClientISN(entry) == conntrack.ClientISN(&holders[i]) {
			f := e.table.tcpFlow(e.view.Load(), shard, entry, now)
			switch {
			case found.Presence == expiry.Closed:
				f.CloseSlot()
			case found.Presence.FreesSlot(e.table.idleTime(entry, f.Now)):
				f.FreeSlot()
			case found.Presence == expiry.Present && mayRegainSlot(entry):
				f.RegainSlot()
			}
		}
		shard.Unlock()
	}
}
