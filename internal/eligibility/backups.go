package eligibility

import "time"

// excludeBackups excludes all backup hosts while a primary one is eligible, and otherwise all but the first that is.
// That is what HAProxy's backup and keepalived's sorry_server do.
func excludeBackups(hosts []Host, verdicts []Verdict) {
	var first *Host
	for i := range hosts {
		if h := &hosts[i]; verdicts[i].Eligible() && (first == nil || h.Backup < first.Backup) {
			first = h
		}
	}
	for i := range hosts {
		if v := &verdicts[i]; first != nil && hosts[i].Backup > first.Backup {
			v.exclude(newCause(Backup, first.ID))
		}
	}
}

// AwaitPrimaries excludes the backup hosts while this host joins, and while no primary host is eligible but one is
// about to be: a router that restarts says nothing about its server. Meanwhile this host is the last resort only if it is
// a primary one whose server works. Otherwise clients wait. A backup that serves already goes on until a primary host
// is eligible. Call AwaitPrimaries before [Outages.Evaluate].
func (p *Outages) AwaitPrimaries(hosts []Host, verdicts []Verdict, now time.Time) {
	var hasBackup, isJoining, isServed, isAwaited bool
	for i := range hosts {
		h, v := &hosts[i], &verdicts[i]
		hasBackup, isJoining = hasBackup || h.Backup > 0, isJoining || h.Local && h.Joining
		if h.Backup == 0 {
			o, isOut := p.track(h, v, now)
			isServed, isAwaited = isServed || v.Eligible(), isAwaited || isOut && o.isAwaited(h)
		}
	}
	waits := hasBackup && (isJoining || !isServed && isAwaited && !p.backupServes)
	p.backupServes = hasBackup && !waits && !isServed
	if !waits {
		return
	}
	for i := range hosts {
		h, v := &hosts[i], &verdicts[i]
		if h.Backup > 0 {
			v.exclude(newCause(Unprobed))
		}
		v.NoFallback = v.NoFallback || h.Local && (h.Backup > 0 || h.Check == CheckFails)
	}
}
