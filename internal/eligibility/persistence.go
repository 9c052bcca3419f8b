package eligibility

import (
	"time"

	"github.com/carom-dpr/carom/internal/flow/choice"
)

// A client that persistence binds to a host loses its session if it goes elsewhere. So it needs better reasons for
// that than a new client does. Above all, a router that restarts says nothing about its server.

// A PersistenceVerdict says what the clients that are bound to a host should do. If neither field is true, they move.
type PersistenceVerdict struct {
	// Usable says that they go there, unless their frontend is among the verdict's Unserved.
	Usable bool
	// ReturnsSoon says that those who cannot go there now should wait, since that is about to change.
	ReturnsSoon bool
	// IsCutOff says that the host is well, but that a path to it is broken. So other entry hosts may reach it.
	IsCutOff bool
}

// Outages remembers since when the hosts of one service have not been fully eligible. The zero value is ready.
type Outages struct {
	byHost       map[string]outage
	servingPlace int // Host.Backup of the hosts that have served last
}

// An outage is a time in which a host is not eligible, or one of its paths is still being probed.
type outage struct {
	since   time.Time
	expired bool // clients no longer wait for the host, until it has been eligible again
}

// Evaluate returns the persistence verdict for each host, given its verdict.
func (p *Outages) Evaluate(hosts []Host, verdicts []Verdict, now time.Time) []PersistenceVerdict {
	result := make([]PersistenceVerdict, len(hosts))
	ongoing := make(map[string]outage)
	for i := range hosts {
		h := &hosts[i]
		v := h.verdictForBound(&verdicts[i])
		// This host's own server needs no peer, so it can serve while the router still joins.
		isJoiningHere := h.Local && v.Reason == Joining
		servesAlready := isJoiningHere && h.Check.isHealthy() && !h.isBackup()
		result[i].Usable = v.Eligible() || servesAlready
		isWell := v.Eligible() || v.Reason == PathBroken
		result[i].IsCutOff = isWell && v.hasUnserved(PathBroken)
		if o, isOut := p.track(h, v, now); isOut {
			ongoing[h.ID] = o
			result[i].ReturnsSoon = o.isAwaited(h)
		}
	}
	p.byHost = ongoing
	return result
}

// drainKeepsClients reports whether the host drains, but goes on serving the clients that are bound to it. A router that
// stops also says that it drains, and one that is to move those clients reports the weight 0.
func (h *Host) drainKeepsClients() bool {
	return h.Persistent && h.Draining && !h.Stopped && h.Weight > 0
}

// verdictForBound returns the verdict for the clients that are bound to the host, given the one for new clients.
func (h *Host) verdictForBound(v *Verdict) *Verdict {
	if !h.drainKeepsClients() {
		return v
	}
	undrained := *h
	undrained.Draining = false
	own := undrained.evaluate()
	if v.Excluded && !own.Excluded { // The other hosts are the reason, as when a backup is no longer needed.
		return v
	}
	return &own
}

// MustRedirect reports whether some new flows have to go to a peer, whatever the load is: their clients may be bound to
// it, or this host is to serve nobody. A peer whose router seems to restart counts, too.
func MustRedirect(hosts []Host, verdicts []Verdict, prospects []PersistenceVerdict, isPersistent bool) bool {
	var isUnfit, hasPeer bool
	for i := range hosts {
		if hosts[i].Local {
			isOnlyStarting := verdicts[i].Reason == Joining || verdicts[i].Reason == Unchecked
			isUnfit = !verdicts[i].Eligible() && !isOnlyStarting
		} else if prospects[i].Usable || prospects[i].ReturnsSoon {
			hasPeer = true
		}
	}
	needsPeer := isPersistent || isUnfit
	return needsPeer && hasPeer
}

// track returns a host's outage as of now, if it has one. It stores nothing.
func (p *Outages) track(h *Host, v *Verdict, now time.Time) (o outage, isOut bool) {
	reason := v.Reason
	if v.Eligible() && v.HasUnprobedPath() {
		reason = Unprobed
	}
	if reason == None {
		return o, false
	}
	o, continues := p.byHost[h.ID]
	if !continues {
		o.since = now
	}
	lasted := now.Sub(o.since)
	mayReturnSoon := !h.Unreachable && lasted < choice.MaxRestartTime && h.mayBeRestarting(reason, lasted)
	if !mayReturnSoon {
		o.expired = true
	}
	return o, true
}

// isAwaited reports whether clients should wait for the host. While this host joins they always should, since it
// may not have heard of the host that will serve them.
func (o outage) isAwaited(h *Host) bool {
	isJoiningHere := h.Local && h.Joining
	return isJoiningHere || !o.expired
}

// mayBeRestarting reports whether a router's restart can explain a reason, in an outage that has lasted for a time.
func (h *Host) mayBeRestarting(r Reason, lasted time.Duration) bool {
	switch r {
	case Stale, Joining, Unchecked, Unprobed:
		return true
	case Draining: // a router that stops says in its last report that it drains
		return h.Stopped
	case PathBroken: // probes get lost during a restart, but a restart does not begin with that
		return lasted > 0
	}
	return false
}
