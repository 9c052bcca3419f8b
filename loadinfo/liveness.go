package loadinfo

import (
	"slices"
	"time"
)

// livenessCounts counts the hosts that serve one service and accept connections, this host included,
// by whether they are heard. It keeps a bad network from emptying the cluster: a silent
// host is to blame for its silence only while most hosts are heard.
type livenessCounts struct {
	up       int // up recently
	stale    int // stale, but not dead
	heldDown int // in blackout
}

// inPanic says that so many hosts are silent that the network must be the cause. Silent hosts
// then stay eligible: otherwise the few that are heard would get all their connections and
// be overloaded, and most of the silent ones do serve.
func (c livenessCounts) inPanic() bool { return c.stale > c.up }

// isEmpty says that there is no host left, heard or silent.
func (c livenessCounts) isEmpty() bool { return c.up+c.stale == 0 }

// countLiveness counts the hosts of one service.
func (t *Table) countLiveness(id ServiceID, now time.Time) (c livenessCounts) {
	for _, rec := range t.sorted {
		if s := rec.report.service(id); s != nil {
			c.add(rec, s, now)
		}
	}
	if slices.ContainsFunc(t.self.services, func(s localService) bool { return s.id == id && !s.upSince.IsZero() }) {
		c.up++
	}
	return c
}

// byService counts the hosts of all services.
func (t *Table) byService(now time.Time) map[ServiceID]livenessCounts {
	byService := make(map[ServiceID]livenessCounts, len(t.services))
	for _, rec := range t.sorted {
		for i := range rec.report.Services {
			s := &rec.report.Services[i]
			c := byService[s.ID]
			c.add(rec, s, now)
			byService[s.ID] = c
		}
	}
	for i := range t.self.services {
		if s := &t.self.services[i]; !s.upSince.IsZero() {
			c := byService[s.id]
			c.up++
			byService[s.id] = c
		}
	}
	return byService
}

func (c *livenessCounts) add(rec *record, s *ServiceReport, now time.Time) {
	if rec.report.State != Up || !s.Healthy || s.Weight == 0 {
		return
	}
	switch rec.liveness(now) {
	case Up:
		c.up++
	case Stale:
		c.stale++
	case Joining:
		c.heldDown++
	}
}

// timeouts are the times by which a host's silence is judged, and whether the host is in
// blackout. They depend on its last report, so they are computed once per report.
type timeouts struct {
	stale, down time.Duration
	inHoldDown  bool
}

// isDown reports whether the host has been silent for so long, or another host said that it
// is dead, that others may take its name and address.
func (r *record) isDown(now time.Time) bool {
	return !r.markedDownAt.IsZero() || age(r.lastReport, now) >= r.timeouts.down
}

func (r *record) isStale(now time.Time) bool { return age(r.lastReport, now) >= r.timeouts.stale }

// holdDownReports is how often a host must be heard in its blackout. One or two reports may
// come from a relay, such as an exchange of all that hosts know.
const holdDownReports = 3

// liveness judges a host by its silence alone: Up, Joining while it is in blackout, Stale or
// Down. In blackout there is no second chance: a host that falls silent is Down, and a host
// that came back from silence stays Down until the blackout is over.
func (r *record) liveness(now time.Time) State {
	silent := age(r.lastReport, now)
	stale := silent >= r.timeouts.stale
	switch {
	case !r.markedDownAt.IsZero(), silent >= r.timeouts.down, r.timeouts.inHoldDown && (r.rejoined || stale):
		return Down
	case r.timeouts.inHoldDown:
		return Joining
	case stale:
		return Stale
	}
	return Up
}

// serviceState returns a host's state for one service: what the host says, unless its silence
// says otherwise. If no other host is left, hosts in blackout are up. If there are none of
// those either, hosts that are down are only stale: they may be dead, but there are no
// others.
func (t *Table) serviceState(c livenessCounts, rec *record, now time.Time) State {
	liveness, reported := rec.liveness(now), rec.report.State
	switch {
	case liveness == Joining && c.isEmpty(), liveness == Up:
		return reported
	case liveness == Joining:
		return max(reported, Joining)
	case liveness == Down && c.isEmpty() && c.heldDown == 0 && reported == Up:
		return Stale
	}
	return liveness
}

// overallState returns a host's overall state: the best that it has in any service.
func (t *Table) overallState(rec *record, byService map[ServiceID]livenessCounts, now time.Time) State {
	const none = Down + 1
	state := none
	for i := range rec.report.Services {
		state = min(state, t.serviceState(byService[rec.report.Services[i].ID], rec, now))
	}
	if state == none {
		return t.serviceState(livenessCounts{up: 1}, rec, now)
	}
	return state
}

// age is the time from then to now, 0 if the clock went back.
func age(then, now time.Time) time.Duration { return max(now.Sub(then), 0) }
