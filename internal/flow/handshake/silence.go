package handshake

import (
	"slices"
	"time"
)

// A client whose SYN waits in a queue keeps retransmitting that SYN. If a retransmission is overdue, the client is
// called silent, and otherwise audible. A silent client has probably given up, and its SYN would hold a connection slot
// for 3 s in vain. So the queue skips that SYN, and new SYNs do not wait behind it. The SYN keeps its position, and the
// client's next retransmission wakes the queue. But a retransmission may merely have been lost, so a silent client
// still gets a slot that no audible client wants; minSilentAge says when.
//
// Windows and older Linux send a SYN after 0, 1, 3 and 7 s. macOS and Linux since 6.5 begin with several pauses of a
// second. So no pause is more than a second longer than the client's whole wait before it. For example, if a client's
// SYNs came after 0 and 1 s, the next is expected by 3 s, and the client is silent after 3.4 s.
//
// Limit: a client that still waits is skipped until its next SYN if a SYN was lost, if its first pause is 3 s, as on
// old Windows, or if it waits through a router's restart.

// lastChance is how long before the end of MaxWait a queue stops skipping the SYN of a client that no longer
// retransmits. Even a queue whose hosts are all full runs several rounds in that time.
const lastChance = 4 * retryInterval

// isSilent reports whether the client's next SYN is overdue. The margins are for coarse timers, and for jitter.
func (pr *Progress) isSilent(now time.Duration) bool {
	waited := pr.heardAt - pr.arrived
	return now-pr.heardAt > waited*9/8+firstSYNPause*5/4
}

// NoteWaitingSYN records that a client has retransmitted a SYN that is in a queue, or may return there (SeeksSlot).
// That shows that the client still waits. If the queue has been skipping the SYN because a retransmission was overdue,
// it runs a round at once.
func (t *Table) NoteWaitingSYN(hs *Handshake, now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if hs.isInQueue && hs.isSilent(now) {
		t.wakeQueue(t.queues[hs.queue], now)
	}
	hs.heardAt = now
}

// firstAudible returns the queue's first SYN whose client still retransmits it on time, or nil if there is none.
func (q *queue) firstAudible(now time.Duration) *Handshake {
	for _, hs := range q.waiting {
		if !hs.isSilent(now) {
			return hs
		}
	}
	return nil
}

// minSilentAge returns how long the SYN of a client that has stopped retransmitting must have waited before this round
// takes it out of the queue. While any other client wants a slot, that is MaxWait, at which the SYN is refused. A
// single such SYN is sent at once, since it can waste only one slot. Several could take all slots from the clients that
// come next, so they are sent as late as possible.
func (q *queue) minSilentAge(now time.Duration) time.Duration {
	wantsSlot := func(hs *Handshake) bool { return !hs.isPassedOver && !hs.isSilent(now) }
	switch {
	case slices.ContainsFunc(q.waiting, wantsSlot):
		return MaxWait
	case len(q.waiting) == 1:
		return 0
	}
	return MaxWait - lastChance
}

// evictSilent makes room in the queues by dropping one SYN whose client has stopped retransmitting it, and reports
// whether it found one. Otherwise clients that have given up would fill the queues for 10 s (MaxWait), and new clients
// would be refused.
func (t *Table) evictSilent(now time.Duration) bool {
	for _, q := range t.queues {
		for i, hs := range q.waiting {
			if !hs.IsStale(now) { // This SYN and all behind it are too young to be overdue, so a SYN flood costs no search.
				break
			}
			if hs.isTaken() || !hs.isSilent(now) {
				continue
			}
			q.waiting = slices.Delete(q.waiting, i, i+1)
			q.length.Add(-1)
			t.numInQueues--
			hs.isInQueue = false
			hs.End(now)
			return true
		}
	}
	return false
}
