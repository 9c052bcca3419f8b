package node

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// A router that falls behind would make clients wait, and lose their SYNs. So it fails open: the kernel accepts
// new flows of the services that this host can serve. Only when the router gets them again does it learn
// whether the flood is over.

const (
	// failOpenFor is how long the datapath fails open after the router was last behind.
	failOpenFor = 2 * time.Second
	// serveLocallyFor is how long the engine redirects no new connections after that. In a flood the kernel
	// replies with SYN cookies, which leave no socket. If the client retransmits such a SYN after a second, it
	// must not go to a peer: SYN-ACKs from two hosts break clients behind NAT.
	serveLocallyFor = failOpenFor + 1500*time.Millisecond
)

// A lag remembers when the router was last behind.
type lag struct {
	last   atomic.Pointer[time.Time] // nil if the router has never been behind
	logged atomic.Bool               // the log's last word is that the router is behind
}

func (l *lag) record(now time.Time) { l.last.Store(&now) }

// wasBehindWithin reports whether the router has been behind in the time d before now.
func (l *lag) wasBehindWithin(d time.Duration, now time.Time) bool {
	last := l.last.Load()
	return last != nil && now.Sub(*last) < d
}

// check reports whether the engine must serve new connections locally, and logs when that changes.
func (l *lag) check(now time.Time, log *slog.Logger) (serveLocally bool) {
	serveLocally = l.wasBehindWithin(serveLocallyFor, now)
	wasLogged := l.logged.Swap(serveLocally)
	switch {
	case serveLocally && !wasLogged:
		log.Warn("the router cannot keep up, so this host serves its own clients where it can: "+
			"unless this is a flood, give the router more processor time", "event", "router-behind")
	case !serveLocally && wasLogged:
		log.Info("the router keeps up again", "event", "router-keeps-up")
	}
	return serveLocally
}

// stayWithoutQuota is the policy of a router that is behind, and its picker. Like policies.Stay it never redirects, but
// it is no lb.QuotaPicker. So the engine gets all SYNs, and learns from them whether it keeps up again.
type stayWithoutQuota struct{}

func (p stayWithoutQuota) Build(*lb.Snapshot) lb.Picker { return p }

func (stayWithoutQuota) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice{} }
