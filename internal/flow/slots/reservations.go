package slots

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// idleShare limits the cost of reservations. A reserved slot is idle while it waits for the peer's SYN, and the
	// slots together may be idle in that way for 1/idleShare of their time.
	idleShare = 12
	// maxSaving is for how long an unused budget of idle time is saved up. That allows a burst of reservations when
	// several slots become free at once.
	maxSaving = 500 * time.Millisecond
	// maxDebt is the longest time for which one reservation's cost can prevent the next. With few slots and a very
	// distant peer, earning that cost would otherwise take longer than the peer's clients can wait.
	maxDebt = time.Second
	// nearRoundTrip is the longest round trip whose reservation is not charged to the budget. A router assumes a round
	// trip of 5 ms for each near peer, whose SYN mostly comes far sooner.
	nearRoundTrip = 5 * time.Millisecond
)

// Reservations are the free slots that this host keeps for the peers that it has invited, that is, told of a free slot.
// This host's own clients do not get a reserved slot, and no further peer is invited to it. A reservation ends when a
// SYN from a peer is admitted, or at its deadline.
//
// BPF may admit that SYN without the engine. So the methods take admitted, the number of SYNs from peers that were
// admitted so far, and end one reservation for each new one. While no slot is reserved, Count takes no lock.
//
// Limit: a reservation is not tied to the invited peer, so any peer's SYN can use it. A near peer can thus take the
// slot that is reserved for a distant one, whose SYN is then refused as "full" again. Queued SYNs normally wait for
// their own host's invitation, but nothing on this host enforces that.
//
// Limit: if all hosts are full, and connections last only a few round trips, a distant entry host's clients get fewer
// slots than a near one's. With equal queues, they get at least half as many if connections last 30 round trips, and a
// third as many if they last 8.
type Reservations struct {
	length atomic.Int32

	mu        sync.Mutex
	deadlines []time.Duration // in ascending order
	admitted  uint64          // as of the last call
	paidAt    time.Duration   // when the budget will have paid for the idle time of all reservations so far
}

// Afford reports whether the budget allows reserving one of limit slots for a peer's round trip, and if so charges that
// time. The budget is a token bucket of idle time; see idleShare. If connections last many round trips, it suffices for
// a reservation with each invitation. With short connections, reserved slots would be idle most of the time. Only some
// invitations then get a reservation: enough that distant peers do not starve.
func (r *Reservations) Afford(roundTrip time.Duration, limit int, now time.Duration) bool {
	if roundTrip <= nearRoundTrip {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if now < r.paidAt {
		return false
	}
	timeToEarn := roundTrip * idleShare / time.Duration(max(limit, 1))
	r.paidAt = min(max(r.paidAt, now-maxSaving)+timeToEarn, now+maxDebt)
	return true
}

// Add reserves a slot until a deadline.
func (r *Reservations) Add(deadline time.Duration, admitted uint64, now time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.update(admitted, now)
	i, _ := slices.BinarySearch(r.deadlines, deadline)
	r.deadlines = slices.Insert(r.deadlines, i, deadline)
	r.length.Add(1)
}

// Count returns how many slots are reserved, and when the first of these reservations expires, or 0 if there is none.
func (r *Reservations) Count(admitted uint64, now time.Duration) (n int, first time.Duration) {
	if r.length.Load() == 0 {
		return 0, 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.update(admitted, now)
	if len(r.deadlines) == 0 {
		return 0, 0
	}
	return len(r.deadlines), r.deadlines[0]
}

// update ends one reservation for each SYN from a peer that was admitted since the last call, the oldest first. It then
// ends those that are past their deadline. In the other order, a SYN that came in time but is noticed late would end
// two reservations: its own would expire, and the SYN would use up the next.
func (r *Reservations) update(admitted uint64, now time.Duration) {
	admitted = max(admitted, r.admitted) // another goroutine may have read the total later
	used := int(min(admitted-r.admitted, uint64(len(r.deadlines))))
	r.admitted = admitted
	overdue, _ := slices.BinarySearch(r.deadlines, now+1)
	r.deadlines = slices.Delete(r.deadlines, 0, max(used, overdue))
	r.length.Store(int32(len(r.deadlines)))
}
