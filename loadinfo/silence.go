package loadinfo

import (
	"slices"
	"time"
)

// pool counts the hosts that serve one service and accept connections, this host included,
// by whether they are heard. It keeps a bad network from emptying the cluster: a silent
// host is to blame for its silence only while most hosts are heard.
type pool struct {
	heard  int // heard recently
	silent int // stale, but not dead
	fresh  int // in blackout
}

// doubt says that so many hosts are silent that the network must be the cause. Silent hosts
// then stay eligible: otherwise the few that are heard would get all their connections and
// be overloaded, and most of the silent ones do serve.
func (p pool) doubt() bool { return p.silent > p.heard }

// empty says that there is no host left, heard or silent.
func (p pool) empty() bool { return p.heard+p.silent == 0 }

// pool counts the hosts of one service.
func (b *Table) pool(id ServiceID, now time.Time) (p pool) {
	for _, rec := range b.order {
		if s := rec.report.service(id); s != nil {
			p.add(rec, s, now)
		}
	}
	if slices.ContainsFunc(b.self.services, func(s ownService) bool { return s.id == id && !s.since.IsZero() }) {
		p.heard++
	}
	return p
}

// pools counts the hosts of all services.
func (b *Table) pools(now time.Time) map[ServiceID]pool {
	pools := make(map[ServiceID]pool, len(b.services))
	for _, rec := range b.order {
		for i := range rec.report.Services {
			s := &rec.report.Services[i]
			p := pools[s.ID]
			p.add(rec, s, now)
			pools[s.ID] = p
		}
	}
	for i := range b.self.services {
		if s := &b.self.services[i]; !s.since.IsZero() {
			p := pools[s.id]
			p.heard++
			pools[s.id] = p
		}
	}
	return pools
}

func (p *pool) add(rec *record, s *ServiceReport, now time.Time) {
	if rec.report.State != Up || !s.Healthy || s.Weight == 0 {
		return
	}
	switch rec.silence(now) {
	case Up:
		p.heard++
	case Stale:
		p.silent++
	case Joining:
		p.fresh++
	}
}

// limits are the times by which a host's silence is judged, and whether the host is in
// blackout. They depend on its last report, so they are computed once per report.
type limits struct {
	stale, down time.Duration
	blackout    bool
}

// dead reports whether the host has been silent for so long, or another host said that it
// is dead, that others may take its name and address.
func (r *record) dead(now time.Time) bool {
	return !r.failed.IsZero() || age(r.heard, now) >= r.limits.down
}

func (r *record) stale(now time.Time) bool { return age(r.heard, now) >= r.limits.stale }

// blackoutReports is how often a host must be heard in its blackout. One or two reports may
// come from a relay, such as an exchange of all that hosts know.
const blackoutReports = 3

// silence judges a host by its silence alone: Up, Joining while it is in blackout, Stale or
// Down. In blackout there is no second chance: a host that falls silent is Down, and a host
// that came back from silence stays Down until the blackout is over.
func (r *record) silence(now time.Time) State {
	silent := age(r.heard, now)
	stale := silent >= r.limits.stale
	switch {
	case !r.failed.IsZero(), silent >= r.limits.down, r.limits.blackout && (r.back || stale):
		return Down
	case r.limits.blackout:
		return Joining
	case stale:
		return Stale
	}
	return Up
}

// stateIn returns a host's state for one service: what the host says, unless its silence
// says otherwise. If no other host is left, hosts in blackout are up. If there are none of
// those either, hosts that are down are only stale: they may be dead, but there are no
// others.
func (b *Table) stateIn(p pool, rec *record, now time.Time) State {
	silence, word := rec.silence(now), rec.report.State
	switch {
	case silence == Joining && p.empty(), silence == Up:
		return word
	case silence == Joining:
		return max(word, Joining)
	case silence == Down && p.empty() && p.fresh == 0 && word == Up:
		return Stale
	}
	return silence
}

// stateAt returns a host's overall state: the best that it has in any service.
func (b *Table) stateAt(rec *record, pools map[ServiceID]pool, now time.Time) State {
	const none = Down + 1
	state := none
	for i := range rec.report.Services {
		state = min(state, b.stateIn(pools[rec.report.Services[i].ID], rec, now))
	}
	if state == none {
		return b.stateIn(pool{heard: 1}, rec, now)
	}
	return state
}

// age is the time from then to now, 0 if the clock went back.
func age(then, now time.Time) time.Duration { return max(now.Sub(then), 0) }
