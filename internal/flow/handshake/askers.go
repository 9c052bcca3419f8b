package handshake

import (
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// inviteGap is the least time from a refusal to its invitation, which must not overtake it. It is also how long an invited
// host has the place to itself.
const inviteGap = time.Millisecond

// An Asker is an entry host, possibly this one, whose SYN has found no place here.
type Asker struct {
	Service  uint16
	Host     flowstate.PeerID
	Frontend netip.AddrPort // what its client has dialled

	since time.Duration
}

// Askers are those that are to be invited when a place is free. They take turns, or this host's own queue would
// get each place, since it is the nearest.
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

// schedule sets Due, unless that is set, and so is no later.
func (as *Askers) schedule(due time.Duration) {
	if as.due.CompareAndSwap(0, int64(due)) {
		cadence.Signal(as.Wake)
	}
}

// Hurry makes Take due, since a place may be free. It takes no lock.
func (as *Askers) Hurry() {
	as.due.Store(1)
	cadence.Signal(as.Wake)
}

// Take removes the first asker of each service that has a free place, and appends it to taken. If awaitPlace returns false,
// it must arrange for a call of Hurry.
func (as *Askers) Take(taken []Asker, now time.Duration, awaitPlace func(service uint16) (isFree bool)) []Asker {
	as.mu.Lock()
	defer as.mu.Unlock()
	as.due.Store(0)
	as.list = slices.DeleteFunc(as.list, func(a Asker) (isInvited bool) {
		if !awaitPlace(a.Service) {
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
