package controlplane

import (
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// In a large cluster something changes all the time. So rounds and rebuilds are paced: each is followed by a pause
// that grows with the time that it took. In a round, only new peers or handed back addresses rebuild without a pause.

const (
	// JoinPeriods is how many report periods a node listens before it takes part. Every peer reports in the
	// first; the second allows for a lost report. A router that knows whom to expect may be quicker; see hasMetAllPeers.
	JoinPeriods = 2
	// gracePeriods is how many report periods this host waits for the list of flows of a peer that reports but does not
	// sync. Meanwhile packets of unknown connections are dropped instead of reset, since that peer may serve them.
	gracePeriods = 20
	// FirstReportTimeout is how soon after startup each peer in Config.Peers should have reported.
	FirstReportTimeout = 10 * time.Second
)

// gracePeriod returns gracePeriods report periods as a duration, but at least five times cluster.SyncPatience. That
// minimum leaves room for several syncs that fail quickly. A peer that hangs is given up only after its second sync has
// timed out, which takes 20 s.
func gracePeriod(sp *spec.Spec) time.Duration {
	return max(gracePeriods*sp.Period, 5*cluster.SyncPatience)
}

// checkInterval is the time between two calls of checkHost.
func checkInterval(sp *spec.Spec) time.Duration { return min(sp.Period, 500*time.Millisecond) }

// A schedule says when the loop's work is due.
type schedule struct {
	tickAt      time.Time // the next round is due at this time, even if nothing happens
	checkHostAt time.Time // the first round from this time on runs checkHost
	joinAt      time.Time // when this host has listened long enough to take part

	rounds, rebuilds cadence.Pacer
	mayRoundAt       time.Time // the next round does not begin earlier, even if it is due
	mayRebuildAt     time.Time // outdated pickers stay in use until this time
}

// endRound sets when the next round may begin and when it is due, after a round that began at a given time.
// The regular tick is brought forward if the machine has a deadline before it, or if this host joins before it.
func (s *schedule) endRound(began time.Time, st *loopState, sp *spec.Spec) {
	untilTick := cadence.Wait(began, min(checkInterval(sp), cadence.Period))
	s.tickAt = earlier(began.Add(untilTick), st.cluster.Next)
	if st.joining {
		s.tickAt = earlier(s.tickAt, s.joinAt)
	}
	longestPause := sp.Period / 4
	s.mayRoundAt = s.rounds.Done(began, longestPause)
}

// earlier returns the earlier of two times, or a if b is zero.
func earlier(a, b time.Time) time.Time {
	if !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

// canReportsWait reports whether routine reports can wait for the next checkHost. They can if no peer is in use, or if
// the pickers learn the peers' load from notices. Otherwise the pickers estimate the load from reports, and assume that
// a report is new.
func (st *loopState) canReportsWait() bool { return len(st.inUse) == 0 || st.UsesNotices }

// readsPerPeriod is how often in a period the reports of a large cluster are read. A cluster counts as large if it
// sends more than twice as many reports in a period.
const readsPerPeriod = 10

// readReports brings the queued reports into the table, so that a round does not count a peer as late although its
// report has arrived. It also decides for how long the next reports may queue up.
func (l *loop) readReports(st *loopState) {
	if l.parts.CatchUp != nil {
		l.parts.CatchUp(chooseReportPause(st, l.firstSpec.Period), checkInterval(l.firstSpec)/readsPerPeriod)
	}
}

// chooseReportPause returns for how long reports may queue up, so that they do not wake this process one by one.
// A host that redirects nothing therefore learns of a peer's drain or failure up to 250 ms later, unless it uses gossip
// or a shorter period than the default.
func chooseReportPause(st *loopState, period time.Duration) time.Duration {
	isIdle := !st.joining && len(st.inUse) == 0
	isLargeCluster := len(st.cluster.Peers) > 2*readsPerPeriod
	switch {
	case isIdle && period >= 2*cadence.Period:
		return cadence.Period * 5 / 4 // The next tick's round ends this pause, unless the loop hangs.
	case isLargeCluster && st.canReportsWait():
		return min(period, reports.DefaultPeriod) / readsPerPeriod
	}
	return 0
}
