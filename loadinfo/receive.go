package loadinfo

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// The reasons for refusing a report.
var (
	// ErrOwn: this is one of the host's own reports.
	ErrOwn = errors.New("loadinfo: own report")
	// ErrReplayed: the report is not newer than the board's, or TableConfig.Verify has yet
	// to confirm it.
	ErrReplayed = errors.New("loadinfo: report replayed or out of order")
	// ErrConflict: another live host has the same ID or node address.
	ErrConflict = errors.New("loadinfo: two hosts claim one ID or node address: give each an ID of its own (by default it is the host's name, which clones share)")
	// ErrCluster: the sender's Self.Cluster differs from this host's.
	ErrCluster = errors.New("loadinfo: report with another cluster name")
	// ErrUnlisted: TableConfig.Admits refuses the sender.
	ErrUnlisted = errors.New("loadinfo: without a key, only listed peers are accepted: " +
		"if it belongs to this cluster, give all hosts the same key, or list its address among the peers, or set accept_unlisted")
	// ErrFull: the board has no room for another host.
	ErrFull = errors.New("loadinfo: too many hosts")
)

// Receive puts a report on the board. now is the current time or, for a report that was
// relayed, the time when its sender made it. The board keeps the report's slices. An error
// matches ErrCluster, ErrUnlisted, ErrOwn, ErrReplayed, ErrConflict or ErrFull, or says what
// is wrong with the report. The board's hosts are then unchanged.
func (b *Table) Receive(r Report, now time.Time) error { return b.receive(r, now, false) }

// ReceiveVerified is Receive for a report that TableConfig.Verify got, after the host itself
// has confirmed that it is at Node, in the life that Boot identifies. Reports from others
// about the host, and which Boot is higher, then no longer matter. Nor does Cluster.
func (b *Table) ReceiveVerified(r Report, now time.Time) error { return b.receive(r, now, true) }

func (b *Table) receive(r Report, now time.Time, proven bool) error {
	if err := r.validate(); err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := b.admit(&r, now, proven); err != nil {
		return err
	}
	rec := b.hosts[r.ID]
	if rec == nil {
		rec = &record{since: now, steady: now, live: map[ServiceID]counter{}}
		b.hosts[r.ID] = rec
		at, _ := b.find(r.ID)
		b.order = slices.Insert(b.order, at, rec)
	} else if rec.dead(now) {
		rec.since, rec.times, rec.back = now, 0, r.Incarnation == rec.report.Incarnation
	} else if rec.limits.blackout && rec.stale(now) {
		rec.since, rec.times = now, 0
	}
	was, isLate := rec.state, age(rec.heard, now) > cadence.LateAfter(max(r.Period, b.cfg.Period))
	isMajor := isLate || largeChange(&rec.report, r) || r.HoldingsVersion != rec.report.HoldingsVersion || !slices.Equal(r.Takeovers, rec.report.Takeovers)
	if isLate {
		rec.steady = now
	}
	if now.After(rec.failed) {
		rec.failed = time.Time{}
	}
	if r.Node != rec.report.Node {
		rec.rivals = rivals{}
	}
	rec.rivals.noteReport(now, b.cfg.Period)
	delete(b.outsiders, r.Node.Addr())
	b.move(rec.report.Node, &r)
	rec.report, rec.heard, rec.times = r, now, min(rec.times+1, blackoutReports)
	rec.limits = b.limits(rec)
	rec.rivals.established = rec.rivals.established || !rec.limits.blackout
	rec.state = b.stateIn(pool{heard: 1}, rec, now)
	for _, s := range r.Services {
		if name, asked := b.services[s.ID]; asked {
			rec.note(s.ID, b.live(r.ID, name, rec.live[s.ID].live))
		}
	}
	b.notifyOf(isMajor || rec.state != was)
	return nil
}

// admit decides whether a report counts, and makes room for it.
func (b *Table) admit(r *Report, now time.Time, proven bool) error {
	// These come first: the IDs of outsiders are in conflict with nobody's.
	if b.self.set && !proven && r.Cluster != b.self.cluster {
		return ErrCluster
	}
	if b.cfg.Admits != nil && r.Node != b.self.Node && !b.cfg.Admits(r.Node.Addr()) {
		return ErrUnlisted
	}
	if b.self.set && r.ID == b.self.ID {
		return b.self.heard(r, now)
	}
	if b.self.set && r.Node.IsValid() && r.Node == b.self.Node {
		return conflict(r, b.self.ID, b.self.Node) // whatever that host would answer
	}
	old, wrong := b.hosts[r.ID], error(nil)
	if old != nil {
		wrong = b.succeeds(old, r, now, proven)
	}
	switch {
	case errors.Is(wrong, ErrConflict): // whatever the host would answer
		old.rivals.noteClaim(now)
		return wrong
	case b.cfg.Verify != nil && !proven && old.begins(r):
		if !b.cfg.Verify(*r, now) {
			return ErrFull
		}
		return ErrReplayed
	case wrong != nil:
		return wrong
	}
	if err := b.claim(r, now, proven); err != nil {
		return err
	}
	if old == nil && len(b.hosts) >= b.cfg.MaxHosts && !b.evict(now) {
		return ErrFull
	}
	return nil
}

// heard decides about a report that has this host's own name. made is when it was made.
func (o *own) heard(r *Report, made time.Time) error {
	switch {
	case r.Incarnation == o.Incarnation:
		return ErrOwn
	case r.Incarnation < o.Incarnation && (r.Node == o.Node || made.UnixNano() < int64(o.Incarnation)):
		return ErrReplayed // from a former life
	}
	return conflict(r, o.ID, o.Node)
}

// conflict names both hosts: that of a report, and the one that was there first.
func conflict(r *Report, id string, node netip.AddrPort) error {
	return fmt.Errorf("%q at %v and %q at %v: %w", id, node, r.ID, r.Node, ErrConflict)
}

// begins reports whether next, if it is true, says more than that its host goes on. r is
// nil if the board has no record of the host.
func (r *record) begins(next *Report) bool {
	if r == nil || next.Incarnation != r.report.Incarnation {
		return true
	}
	return next.Seq > r.report.Seq && next.Node != r.report.Node
}

// succeeds checks whether r may replace the report in old.
func (b *Table) succeeds(old *record, r *Report, now time.Time, proven bool) error {
	was := &old.report
	switch {
	case r.Incarnation != was.Incarnation && now.Before(old.heard):
		return ErrReplayed // relayed from a former life, whose clock was ahead of the present one's
	case r.Incarnation != was.Incarnation && r.Node != was.Node:
		if !old.yieldsID(r, now) {
			return conflict(r, was.ID, was.Node)
		}
		return nil
	case r.Incarnation > was.Incarnation:
		return nil
	case r.Incarnation == was.Incarnation && r.Seq > was.Seq:
		return nil
	case r.Incarnation == was.Incarnation:
		return ErrReplayed
	case old.dead(now):
		return nil // its clock went back while it was down
	case proven:
		return nil
	}
	return ErrReplayed
}

// claim checks whether r may have its node address, and deletes the record of a former name
// there.
func (b *Table) claim(r *Report, now time.Time, proven bool) error {
	if !r.Node.IsValid() {
		return nil
	}
	name, taken := b.nodes[r.Node]
	if !taken || name == r.ID {
		return nil
	}
	former := b.hosts[name]
	if r.Incarnation <= former.report.Incarnation && !former.dead(now) && !proven {
		return conflict(r, name, r.Node)
	}
	b.forget(name)
	return nil
}

// evict forgets the host that has been silent the longest, if that one is down.
func (b *Table) evict(now time.Time) bool {
	oldest, silence := "", time.Duration(-1)
	for name, rec := range b.hosts {
		if a := age(rec.heard, now); a > silence && rec.dead(now) {
			oldest, silence = name, a
		}
	}
	if oldest == "" {
		return false
	}
	b.forget(oldest)
	return true
}

// move updates the index of node addresses.
func (b *Table) move(was netip.AddrPort, r *Report) {
	if b.nodes[was] == r.ID {
		delete(b.nodes, was)
	}
	if r.Node.IsValid() {
		b.nodes[r.Node] = r.ID
	}
}

func (b *Table) limits(rec *record) limits {
	patience := b.patience(rec)
	times := func(d time.Duration) time.Duration { return time.Duration(patience * float64(d)) }
	return limits{
		stale: times(b.cfg.staleAfter), down: times(b.cfg.downAfter),
		blackout: b.cfg.HoldDown > 0 &&
			(rec.times < blackoutReports || rec.heard.Sub(rec.since) < times(b.cfg.HoldDown)),
	}
}

// patience is a factor for the board's times. It is above 1 for a host whose period is
// longer than the board's. It is limited, so that no host can keep itself from being
// forgotten.
func (b *Table) patience(rec *record) float64 {
	most := float64(b.cfg.forgetAfter) / float64(b.cfg.downAfter)
	return min(max(float64(rec.report.Period)/float64(b.cfg.Period), 1), most)
}
