package datapath

import (
	"log/slog"
	"sync/atomic"
	"time"
)

// A router that reads its packets more slowly than they come would make clients wait, and lose their SYNs. So it fails
// open: the kernel gives new flows to this host's servers without the engine, while the engine goes on with the flows
// that it knows. dpr.Router decides when to fail open, and this file remembers that it has.
//
// Limit: clients that would wait for a stopped router, as with persistence, also wait for one that is behind, and may
// fail.

// LagMemory is how long a router counts as behind after it has last failed open. It must cover the retransmission of a
// SYN that the kernel has answered meanwhile, which comes a second later. In a flood the kernel answers with a SYN
// cookie, which leaves no socket by which the engine could recognize the retransmission. If the engine redirected it,
// the client would get SYN-ACKs from two hosts, and that breaks clients behind NAT.
const LagMemory = 1750 * time.Millisecond

// A Lag remembers when a router has last failed open because it was behind. Several goroutines may use it at once.
type Lag struct {
	last   atomic.Pointer[time.Time] // nil if the router has never been behind
	logged atomic.Bool               // Check has logged that the router is behind, and not yet that it keeps up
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
