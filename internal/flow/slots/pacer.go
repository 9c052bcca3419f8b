package slots

import (
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr/control"
)

// paceInterval is the time in which the ACK of a near client passes two busy routers.
const paceInterval = 5 * time.Millisecond

// A Pacer spreads out the SYNs that fit only by overbooking: in each paceInterval, as many as the server could accept.
//
// A kernel counts a near client's ACK before the next SYN comes. A router reads packets in batches, so it would admit a whole
// queue before it reads the first ACK. The surplus ACKs would be dropped, and their clients would claim and then hold slots for
// seconds, until they retransmit their requests.
type Pacer struct {
	mu    sync.Mutex
	until time.Duration // when the interval ends
	count int           // of its SYNs
}

// roomOf returns how many more ACKs the server could accept, and whether handshakes hold those slots already.
func roomOf(used control.SlotUsage, limit int) (room int, isOverbooked bool) {
	room = limit - used.Connections - used.Claimed
	return room, room > 0 && used.HalfOpen >= room
}

// Admit reports whether a SYN may ask for a slot now, and counts it if so. It takes no lock unless the slots are overbooked.
func (p *Pacer) Admit(used control.SlotUsage, limit int, now time.Duration) bool {
	room, isOverbooked := roomOf(used, limit)
	if !isOverbooked {
		return true
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if now >= p.until {
		p.until = now + paceInterval
		p.count = 0
	}
	if p.count >= room {
		return false
	}
	p.count++
	return true
}

// PausedUntil returns until when Admit would refuse, or 0 if it would not.
func (p *Pacer) PausedUntil(used control.SlotUsage, limit int, now time.Duration) time.Duration {
	room, isOverbooked := roomOf(used, limit)
	p.mu.Lock()
	defer p.mu.Unlock()
	if isOverbooked && now < p.until && p.count >= room {
		return p.until
	}
	return 0
}
