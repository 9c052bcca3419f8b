package reports

import (
	"slices"
	"time"
)

// deafness records what TableConfig.OnDeafness must be told.
type deafness struct {
	since   time.Time // zero while this host hears a peer
	wasTold bool      // the last call of OnDeafness said that this host is deaf
}

// isDeaf reports whether this host's reports must say that it is deaf. A host that only observes does not count as a
// peer, since it redirects nothing. The caller holds mu.
func (t *Table) isDeaf(now time.Time) bool {
	if t.cfg.OnDeafness == nil || len(t.self.services) == 0 {
		return false
	}
	isShared := func(s ServiceReport) bool { return t.self.service(s.ID) != nil }
	isHeardPeer := func(rec *record) bool { return !rec.isDown(now) && slices.ContainsFunc(rec.report.Services, isShared) }
	return !slices.ContainsFunc(t.sorted, isHeardPeer)
}

// checkDeafness reports whether this host has been deaf for long, and whether the last call found otherwise.
func (t *Table) checkDeafness(now time.Time) (hasLasted, isNews bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := &t.deafness
	switch {
	case !t.isDeaf(now):
		d.since = time.Time{}
	case d.since.IsZero():
		d.since = now
	default:
		hasLasted = age(d.since, now) >= t.cfg.downAfter
	}
	isNews = hasLasted != d.wasTold
	d.wasTold = hasLasted
	return hasLasted, isNews
}
