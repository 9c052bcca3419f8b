package eligibility

import "slices"

// excludeBackups excludes all backup hosts while a primary one is eligible, and otherwise all but the first that is.
// That is what HAProxy's backup and keepalived's sorry_server do.
//
// It comes before ejections, which compare servers that should be alike. A backup may only serve an error page.
func excludeBackups(hosts []Host, verdicts []Verdict) {
	if slices.ContainsFunc(hosts, func(h Host) bool { return h.Local && h.Joining }) { // it may not have heard of the others yet
		for i := range hosts {
			if hosts[i].Backup > 0 {
				verdicts[i].exclude(newCause(Unprobed))
			}
		}
		return
	}
	var first *Host
	for i := range hosts {
		if h := &hosts[i]; verdicts[i].Eligible() && (first == nil || h.Backup < first.Backup) {
			first = h
		}
	}
	for i := range hosts {
		if v := &verdicts[i]; first != nil && hosts[i].Backup > first.Backup {
			if v.Reason == NoHandshake { // or some clients would try it
				v.Cause = Cause{}
			}
			v.exclude(newCause(Backup, first.ID))
		}
	}
}
