package node

import (
	"sync/atomic"
	"time"
)

// A router that is behind would make clients wait, and lose their SYNs. So it steps aside: the kernel serves new
// connections of the services that this host can serve. Whether the flood is over shows only when the router
// takes them again.

const (
	// failOpenFor is how long the kernel serves after the router was last behind.
	failOpenFor = 2 * time.Second
	// serveLocallyFor is how long the engine keeps the new connections that it gets. In a flood the kernel answers
	// with SYN cookies, which leave no socket. If a client repeats such a SYN after a second, no peer may answer,
	// too: SYN-ACKs from two hosts break clients behind NAT.
	serveLocallyFor = failOpenFor + 1500*time.Millisecond
)

// A lag remembers when the router was last behind.
type lag struct {
	last   atomic.Pointer[time.Time]
	logged bool // guarded by Node.mu
}

func (l *lag) record(now time.Time) { l.last.Store(&now) }

// wasBehindWithin reports whether the router has been behind in the time d before now.
func (l *lag) wasBehindWithin(d time.Duration, now time.Time) bool {
	last := l.last.Load()
	return last != nil && now.Sub(*last) < d
}

// checkLag reports whether the engine is to keep new connections, and logs when that changes. The caller holds mu.
func (n *Node) checkLag(now time.Time) (serveLocally bool) {
	serveLocally = n.lag.wasBehindWithin(serveLocallyFor, now)
	switch {
	case serveLocally && !n.lag.logged:
		n.cfg.Logger.Warn("the router cannot keep up, so this host serves its own clients where it can: "+
			"unless this is a flood, give the router more processor time", "event", "router-behind")
	case !serveLocally && n.lag.logged:
		n.cfg.Logger.Info("the router keeps up again", "event", "router-keeps-up")
	}
	n.lag.logged = serveLocally
	return serveLocally
}
