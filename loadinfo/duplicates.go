package loadinfo

import "time"

// A known id is reported from another address, with another Boot. Either its host has moved, or this is a
// twin: a second host with the same id. A mistake is for good, since the first host would be the twin from
// then on. So a few lost reports must not decide, nor a router's restart.

// duplicateTimeoutFactor is how many times longer a host must be silent before a known twin gets its id: half a minute
// by default. By then its peers have given up its connections.
const duplicateTimeoutFactor = 6

// idConflicts is what a board knows about other claims to a host's id.
type idConflicts struct {
	established     bool      // the host has been through a blackout at its address, in any of its lives
	claimedAt       time.Time // of the first claim that the host has not outlived yet; zero if there is none
	duplicateSeenAt time.Time // when the host last outlived a claim, which a host that has moved cannot do
}

// recordClaim records a claim that was refused.
func (r *idConflicts) recordClaim(now time.Time) {
	if r.claimedAt.IsZero() {
		r.claimedAt = now
	}
}

// recordReport records a report of the host itself. The margin allows for errors in the times of relayed ones.
func (r *idConflicts) recordReport(now time.Time, margin time.Duration) {
	if !r.claimedAt.IsZero() && age(r.claimedAt, now) >= margin {
		r.claimedAt, r.duplicateSeenAt = time.Time{}, now
	}
}

// yieldsID reports whether the sender of next, at another address, replaces the host. That another host has
// called it dead is not enough: gossip says so of a router that restarts.
func (r *record) yieldsID(next *Report, now time.Time) bool {
	if !r.conflicts.established && next.Incarnation < r.report.Incarnation {
		return true // a board that has just started may hear the twin first
	}
	timeout := r.timeouts.down
	if hasDuplicate := age(r.conflicts.duplicateSeenAt, r.lastReport) < r.timeouts.down; hasDuplicate {
		timeout *= duplicateTimeoutFactor
	}
	return age(r.lastReport, now) >= timeout
}
