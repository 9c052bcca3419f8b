package handshake

import (
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// inviteGap is the least time from a refusal to its invitation, which must not overtake it. It is also the time between two
// invitations, in which this host's own queue takes the slot to which it was invited.
const inviteGap = time.Millisecond

// An Asker is an entry host, possibly this one, whose SYN has found no slot here.
type Asker struct {
	Service  uint16
	Host     flowstate.PeerID
	Frontend netip.AddrPort // what its client has dialled

	since time.Duration
}

// Askers are those that are to be invited when a slot is free. They take turns, or this host's own queue would
// get each slot, since it is the nearest.
type Askers struct {
	// Wake is signalled whenever Due becomes earlier.
	Wake chan struct{}

	alarm // for Take
	mu    sync.Mutex
	list  []Asker
}

// Add puts a host at the end of the list. One that waits for that service already keeps its position.
func (as *Askers) Add(a Asker, now time.Duration) {
	as.mu.Lock()
	defer as.mu.Unlock()
	a.since = now
	if i := slices.IndexFunc(as.list, func(b Asker) bool { return a.Service == b.Service && a.Host == b.Host }); i >= 0 {
		as.list[i] = a
		return
	}
	as.list = append(as.list, a)
	as.schedule(now + inviteGap)
}

// HasAskedSince reports whether a host that still waits for its invitation to a service was refused at a time or later.
func (as *Askers) HasAskedSince(service uint16, t time.Duration) bool {
	as.mu.Lock()
	defer as.mu.Unlock()
	return slices.ContainsFunc(as.list, func(a Asker) bool { return a.Service == service && a.since >= t })
}

// schedule sets Due, unless that is earlier. The caller holds the lock, so only Hurry may intervene, which is earlier still.
func (as *Askers) schedule(due time.Duration) {
	was := as.due.Load()
	isEarlier := was == 0 || int64(due) < was
	if isEarlier && as.due.CompareAndSwap(was, int64(due)) {
		cadence.Signal(as.Wake)
	}
}

// Hurry makes Take due, since a slot may be free. It takes no lock.
func (as *Askers) Hurry() {
	as.due.Store(1)
	cadence.Signal(as.Wake)
}

// Take removes the first asker of each service that has a free slot, and appends it to taken. If awaitSlot finds none, it
// must arrange for a call of Hurry when one is released. It also returns when one may become free by itself, or 0.
func (as *Askers) Take(taken []Asker, now time.Duration, awaitSlot func(service uint16) (isFree bool, retryAt time.Duration)) []Asker {
	as.mu.Lock()
	defer as.mu.Unlock()
	as.due.Store(0)
	as.list = slices.DeleteFunc(as.list, func(a Asker) (isInvited bool) {
		if isFree, retryAt := awaitSlot(a.Service); !isFree {
			if retryAt != 0 {
				as.schedule(retryAt)
			}
			return false
		}
		isBehindOther := slices.ContainsFunc(taken, func(b Asker) bool { return a.Service == b.Service })
		if isBehindOther || now-a.since < inviteGap {
			as.schedule(now + inviteGap)
			return false
		}
		taken = append(taken, a)
		return true
	})
	return taken
}
