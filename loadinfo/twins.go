package loadinfo

import "time"

// A known ID is reported from another address, with another Boot. Either its host has moved, or this is a
// twin: a second host with the same ID. A mistake is for good, since the first host would be the twin from
// then on. So a few lost reports must not decide, nor a router's restart.

// twinPatience is how many times longer a host must be silent before a known twin gets its ID: half a minute
// by default. By then its peers have given up its connections.
const twinPatience = 6

// rivals is what a board knows about other claims to a host's ID.
type rivals struct {
	established bool      // the host has been through a blackout at its address, in any of its lives
	claimed     time.Time // of the first claim that the host has not outlived yet; zero if there is none
	twin        time.Time // when the host last outlived a claim, which a host that has moved cannot do
}

// noteClaim records a claim that was refused.
func (r *rivals) noteClaim(now time.Time) {
	if r.claimed.IsZero() {
		r.claimed = now
	}
}

// noteReport records a report of the host itself. The margin allows for errors in the times of relayed ones.
func (r *rivals) noteReport(now time.Time, margin time.Duration) {
	if !r.claimed.IsZero() && age(r.claimed, now) >= margin {
		r.claimed, r.twin = time.Time{}, now
	}
}

// yieldsID reports whether the sender of next, at another address, replaces the host. That another host has
// called it dead is not enough: gossip says so of a router that restarts.
func (r *record) yieldsID(next *Report, now time.Time) bool {
	if !r.rivals.established && next.Incarnation < r.report.Incarnation {
		return true // a board that has just started may hear the twin first
	}
	patience := r.limits.down
	if hasTwin := age(r.rivals.twin, r.heard) < r.limits.down; hasTwin {
		patience *= twinPatience
	}
	return age(r.heard, now) >= patience
}
