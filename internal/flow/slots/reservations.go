package slots

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// idleShare says which part of the slots' time reservations may idle.
	idleShare = 12
	// maxSaving is for how long that part may be saved up, since several slots may become free at once.
	maxSaving = 500 * time.Millisecond
	// maxDebt is the longest time without a reservation. With few slots, a very distant peer's clients could not wait for more.
	maxDebt = time.Second
	// nearRoundTrip is the longest round trip that is not charged. A router allows that much to any near peer, whose SYN
	// mostly comes far sooner.
	nearRoundTrip = 5 * time.Millisecond
)

// Reservations are the slots to which peers were invited. Each is kept from this host's own clients, and from further
// invitations, until a peer's SYN is admitted or its deadline has passed. Any peer's SYN will do: a queue waits for its
// invitation, so peers need no fence against each other.
//
// The kernel may admit that SYN without the engine. So the methods take admitted, the running total of the peers' SYNs.
// While no slot is reserved, Count takes no lock.
type Reservations struct {
	length atomic.Int32

	mu        sync.Mutex
	deadlines []time.Duration // in ascending order
	admitted  uint64          // as of the last call
	paidAt    time.Duration   // when the slots will have earned the idle time of all reservations so far
}

// Afford reports whether one of limit slots may idle for a round trip, and charges that time if so. It is a token bucket.
// Connections that last many round trips pay for a reservation each. With short ones, the slots would mostly be idle, so
// only some invitations get one: enough that no peer starves.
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

// Count returns how many slots are reserved, and the first deadline, or 0.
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

// update ends the reservations that were used, and then those that are overdue. In the other order, a SYN that has come in
// time but is noticed late would end a second reservation.
func (r *Reservations) update(admitted uint64, now time.Duration) {
	admitted = max(admitted, r.admitted) // another goroutine may have read the total later
	used := int(min(admitted-r.admitted, uint64(len(r.deadlines))))
	r.admitted = admitted
	overdue, _ := slices.BinarySearch(r.deadlines, now+1)
	r.deadlines = slices.Delete(r.deadlines, 0, max(used, overdue))
	r.length.Store(int32(len(r.deadlines)))
}
