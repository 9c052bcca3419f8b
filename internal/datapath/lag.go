package datapath

import (
	"log/slog"
	"sync/atomic"
	"time"
)

// A router that falls behind would make clients wait, and lose their SYNs. So it fails open: the kernel accepts new
// flows, and the router goes on with those that it has. dpr.Router decides when that is.

// LagMemory is how long a router counts as behind after it has last failed open. In a flood the kernel replies with SYN
// cookies, which leave no socket. If the client retransmits such a SYN after a second, it must not go to a peer: SYN-ACKs
// from two hosts break clients behind NAT.
const LagMemory = 1750 * time.Millisecond

// A Lag remembers when a router has last failed open because it was behind. Several goroutines may use it at once.
type Lag struct {
	last   atomic.Pointer[time.Time] // nil if the router has never been behind
	logged atomic.Bool               // the log's last word is that the router is behind
}

// Record notes that the router fails open now.
func (l *Lag) Record(now time.Time) { l.last.Store(&now) }

// Last returns the time of the last Record, or zero.
func (l *Lag) Last() time.Time {
	if last := l.last.Load(); last != nil {
		return *last
	}
	return time.Time{}
}

// Check reports whether the router counts as behind, and logs when that changes.
func (l *Lag) Check(now time.Time, log *slog.Logger) (isBehind bool) {
	isBehind = now.Sub(l.Last()) < LagMemory
	wasLogged := l.logged.Swap(isBehind)
	switch {
	case isBehind && !wasLogged:
		log.Warn("the router cannot keep up, so this host serves its own clients where it can: "+
			"unless this is a flood, give the router more processor time", "event", "router-behind")
	case !isBehind && wasLogged:
		log.Info("the router keeps up again", "event", "router-keeps-up")
	}
	return isBehind
}
