package eligibility

import (
	"slices"
	"time"
)

// A client that persistence binds to a host loses its session if it goes elsewhere. So it needs better reasons for
// that than a new client does. Above all, a router that restarts says nothing about its server.

// A PersistenceVerdict says what the clients that are bound to a host should do. If neither field is true, they move.
type PersistenceVerdict struct {
	// Usable says that they go there, unless their frontend is among the verdict's Unserved.
	Usable bool
	// ReturnsSoon says that those who cannot go there now should wait, since that is about to change.
	ReturnsSoon bool
}

// maxRestartTime is how long clients wait for a host. That is enough for its router, or this one, to restart,
// join and probe. Linux and Windows repeat a SYN after 7 s at the latest.
const maxRestartTime = 6 * time.Second

// Outages remembers since when the hosts of one service have not been fully eligible. The zero value is ready.
type Outages struct {
	byHost       map[string]outage
	backupServes bool // at the last call of AwaitPrimaries, no primary host was eligible or awaited
}

type outage struct {
	since   time.Time
	expired bool // clients no longer wait for the host, until it has been eligible again
}

// Evaluate returns the persistence verdict for each host, given its verdict.
func (p *Outages) Evaluate(hosts []Host, verdicts []Verdict, now time.Time) []PersistenceVerdict {
	result, next := make([]PersistenceVerdict, len(hosts)), make(map[string]outage)
	for i := range hosts {
		h, v := &hosts[i], &verdicts[i]
		servesAlready := h.Local && v.Reason == Joining && h.Check <= CheckSlow && h.Backup == 0
		result[i].Usable = v.Eligible() || servesAlready
		if o, isOut := p.track(h, v, now); isOut {
			next[h.ID], result[i].ReturnsSoon = o, o.isAwaited(h)
		}
	}
	p.byHost = next
	return result
}

// track returns a host's outage as of now, if it has one.
func (p *Outages) track(h *Host, v *Verdict, now time.Time) (o outage, isOut bool) {
	reason := v.Reason
	if v.Eligible() && slices.ContainsFunc(v.Unserved, func(u Unserved) bool { return u.Reason == Unprobed }) {
		reason = Unprobed
	}
	if reason == None {
		return o, false
	}
	o, continues := p.byHost[h.ID]
	if !continues {
		o.since = now
	}
	o.expired = o.expired || h.Unreachable || now.Sub(o.since) >= maxRestartTime || !h.mayBeRestarting(reason, now.Sub(o.since))
	return o, true
}

// isAwaited reports whether clients should wait for the host. While this host joins they always should, since it
// may not have heard of the host that will serve them.
func (o outage) isAwaited(h *Host) bool { return !o.expired || h.Local && h.Joining }

// mayBeRestarting reports whether a router's restart can explain a reason, in an outage that has lasted for a time.
func (h *Host) mayBeRestarting(r Reason, lasted time.Duration) bool {
	switch r {
	case Stale, Joining, Unchecked, Unprobed:
		return true
	case Draining: // a router's last report says so, too
		return h.Stopped
	case PathBroken: // the probes that were lost meanwhile
		return lasted > 0
	}
	return false
}
