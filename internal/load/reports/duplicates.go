package reports

import "time"

// When a known ID is reported from another address, with another Incarnation, either its host has moved or a
// second host has the same ID. A wrong decision is permanent, since the first host would then count as the
// duplicate. So neither a few lost reports nor a router's restart must decide it.

// duplicateTimeoutFactor is how many times longer a host must be silent before a known duplicate gets its ID:
// half a minute by default. By then its peers have given up its connections.
const duplicateTimeoutFactor = 6

// idConflicts is what a table knows about other claims to a host's ID. A host outlives a claim if it still reports
// afterwards.
type idConflicts struct {
	established     bool      // the host has reported for the time of a hold-down at its address, in any incarnation
	claimedAt       time.Time // of the first claim that the host has not outlived yet; zero if there is none
	duplicateSeenAt time.Time // when the host last outlived a claim, which a host that has moved cannot do
}

// recordClaim records a claim that was refused.
func (r *idConflicts) recordClaim(now time.Time) {
	if r.claimedAt.IsZero() {
		r.claimedAt = now
	}
}

// recordReport records a report of the host itself. The margin allows for errors in the times of relayed reports.
func (r *idConflicts) recordReport(now time.Time, margin time.Duration) {
	if !r.claimedAt.IsZero() && age(r.claimedAt, now) >= margin {
		r.claimedAt = time.Time{}
		r.duplicateSeenAt = now
	}
}

// yieldsID reports whether the sender of next, at another address, replaces the host. MarkDown is not enough
// for that, since gossip also calls it for a router that restarts.
func (r *record) yieldsID(next *Report, now time.Time) bool {
	if !r.conflicts.established && next.Incarnation < r.report.Incarnation {
		return true // a table that has just started may get the duplicate's report first
	}
	timeout := r.timeouts.down
	if hasDuplicate := age(r.conflicts.duplicateSeenAt, r.lastReport) < r.timeouts.down; hasDuplicate {
		timeout *= duplicateTimeoutFactor
	}
	return age(r.lastReport, now) >= timeout
}
