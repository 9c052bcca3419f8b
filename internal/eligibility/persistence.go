package eligibility

import (
	"slices"
	"time"
)

// A client that persistence binds to a host loses its session if it goes elsewhere. So it needs better reasons for
// that than a new client does. Above all, a router that restarts says nothing about its server.

// A PersistenceVerdict says what a host is worth to the clients that are bound to it. If neither field is true, they move.
type PersistenceVerdict struct {
	// Usable says that they go there, unless their frontend is among the verdict's Unserved.
	Usable bool
	// ReturnsSoon says that those who cannot go there now should wait, since that is about to change.
	ReturnsSoon bool
}

const (
	// maxRestartTime is how long a host is awaited. That is enough for its router, or this one, to restart, join and
	// probe. Linux and Windows repeat a SYN after 7 s at the latest.
	maxRestartTime = 6 * time.Second
	// drainConfirmTime is how long after a host's first report that it drains another one proves that it has not
	// merely stopped its router, whose last report says the same.
	drainConfirmTime = 200 * time.Millisecond
)

// Outages remembers since when the hosts of one service have not been fully eligible. The zero value is ready.
type Outages struct{ byHost map[string]outage }

type outage struct {
	since   time.Time
	expired bool // the host is no longer awaited, until it has been eligible again
}

// Evaluate returns the standing of each host, given its verdict.
func (p *Outages) Evaluate(hosts []Host, verdicts []Verdict, now time.Time) []PersistenceVerdict {
	standings, next := make([]PersistenceVerdict, len(hosts)), make(map[string]outage)
	for i := range hosts {
		h, v := &hosts[i], &verdicts[i]
		servesAlready := h.Local && v.Reason == Joining && h.Check <= CheckSlow && h.Backup == 0
		standings[i].Usable = v.Eligible() || v.Reason == Suspect || servesAlready
		reason := v.Reason
		if v.Eligible() && slices.ContainsFunc(v.Unserved, func(u Unserved) bool { return u.Reason == Unprobed }) {
			reason = Unprobed
		}
		if reason == None || reason == Suspect {
			continue
		}
		x, goesOn := p.byHost[h.ID]
		if !goesOn {
			x.since = now
		}
		x.expired = x.expired || h.Unreachable || now.Sub(x.since) >= maxRestartTime || !h.mayBeRestarting(reason, now.Sub(x.since))
		next[h.ID], standings[i].ReturnsSoon = x, !x.expired
	}
	p.byHost = next
	return standings
}

// mayBeRestarting reports whether a router's restart can explain a reason, in a pause that has lasted for a time.
func (h *Host) mayBeRestarting(r Reason, lasted time.Duration) bool {
	switch r {
	case Stale, Joining, Unchecked, Unprobed:
		return true
	case Draining:
		return !h.Local && lasted-h.Age < drainConfirmTime
	case PathBroken: // the probes that were lost meanwhile
		return lasted > 0
	}
	return false
}
