package eligibility

import "time"

// excludeBackups excludes all backup hosts while a primary one is eligible, and otherwise all but the first that is.
// That is what HAProxy's backup and keepalived's sorry_server do.
func excludeBackups(hosts []Host, verdicts []Verdict) {
	first := findFirstEligible(hosts, verdicts)
	if first == nil {
		return
	}
	for i := range hosts {
		if hosts[i].Backup > first.Backup {
			verdicts[i].exclude(newCause(Backup, first.ID))
		}
	}
}

// findFirstEligible returns an eligible primary host, or else the first eligible backup, or else nil.
func findFirstEligible(hosts []Host, verdicts []Verdict) (first *Host) {
	for i := range hosts {
		if !verdicts[i].Eligible() {
			continue
		}
		if first == nil || hosts[i].Backup < first.Backup {
			first = &hosts[i]
		}
	}
	return first
}

func (h *Host) isBackup() bool { return h.Backup > 0 }

// AwaitPrimaries excludes the backup hosts for as long as a primary host may be about to serve, since a router that
// restarts says nothing about its server. Meanwhile this host is the last resort only if it is a primary one whose
// server does not fail its check. Otherwise clients wait. Call AwaitPrimaries before [Outages.Evaluate].
func (p *Outages) AwaitPrimaries(hosts []Host, verdicts []Verdict, now time.Time) {
	p.backups = p.nextBackupStage(hosts, verdicts, now)
	if p.backups != backupsHeldBack {
		return
	}
	for i := range hosts {
		h := &hosts[i]
		if h.isBackup() {
			verdicts[i].exclude(newCause(Unprobed))
		}
		isUnfit := h.isBackup() || h.Check == CheckFails
		if h.Local && isUnfit {
			verdicts[i].NoFallback = true
		}
	}
}

// A backupStage says whether a service has turned to its backup hosts.
type backupStage uint8

const (
	backupsUnneeded backupStage = iota // a primary host is eligible, or the service has no backup
	backupsHeldBack                    // a primary host may be about to become eligible
	backupsServing                     // no primary host is eligible, and clients wait for none
)

// nextBackupStage returns the stage that follows from the verdicts on the primary hosts.
func (p *Outages) nextBackupStage(hosts []Host, verdicts []Verdict, now time.Time) backupStage {
	var hasBackup, isJoining, hasEligiblePrimary, awaitsPrimary bool
	for i := range hosts {
		h := &hosts[i]
		if h.Local && h.Joining {
			isJoining = true
		}
		if h.isBackup() {
			hasBackup = true
			continue
		}
		if verdicts[i].Eligible() {
			hasEligiblePrimary = true
		}
		if o, isOut := p.track(h, &verdicts[i], now); isOut && o.isAwaited(h) {
			awaitsPrimary = true
		}
	}

	switch {
	case !hasBackup:
		return backupsUnneeded
	case isJoining: // this host may not have heard of all primary hosts yet
		return backupsHeldBack
	case hasEligiblePrimary:
		return backupsUnneeded
	case p.backups == backupsServing: // a backup that serves already goes on until a primary host is eligible
		return backupsServing
	case awaitsPrimary:
		return backupsHeldBack
	}
	return backupsServing
}
