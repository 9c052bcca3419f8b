package node

import (
	"log/slog"
	"maps"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

// A server that fails at once always has few connections. It looks idle, and would attract all new ones.
// So each host compares how long connections last on the hosts it hands them to with how long they last
// locally. Counts are enough for that: by Little's law, the mean duration is the total time that
// connections spend on a host, divided by the number of arrivals.

const (
	// stayWindow is the length of a measurement window. The current and the previous one are used.
	stayWindow = 10 * time.Second
	// A host is judged only after it has been handed quickEnds connections, and freshHere have arrived
	// here to compare with.
	quickEnds, freshHere = 10, 3
	// muchSooner is how many times longer connections must last here for a host to be distrusted. It is
	// large because hosts differ, and a busy one is slower than an idle one.
	muchSooner = 16
	// distrustFor is how long a distrusted host gets no connections. Then it is tried again.
	distrustFor = 30 * time.Second
	// unseen allows for connection time that falls between samples, which are taken about twice a
	// second.
	unseen = 2 * time.Second
	// compareFor limits how long a suspect host is skipped so that this one gets connections to compare
	// with.
	compareFor = 5 * time.Second
)

// keepUnused is how long an unused record about a host is kept. IDs may never recur, as with containers.
const keepUnused = time.Minute

// A stayKey names a host and a service.
type stayKey struct{ host, service string }

// A stay measures how long connections last on a host.
type stay struct {
	now, before stayed
	live        int32     // open connections
	came        uint32    // total arrivals
	at          time.Time // when live and came were sampled
	until       time.Time // the host gets no connections until then
	comparing   bool      // it is skipped only to measure local connections
}

// stayed holds the measurements of one window.
type stayed struct {
	began  time.Time
	lasted time.Duration // set when the window ends
	spent  time.Duration // summed over all connections
	least  int32         // the minimum number of open connections
	came   uint32
}

// note adds a sample: the number of open connections, and the total arrivals.
func (s *stay) note(live int32, came uint32, now time.Time) {
	if now.Sub(s.at) > stayWindow { // the first sample, or this process was suspended
		*s = stay{live: live, came: came, at: now, until: s.until, now: stayed{began: now, least: live}}
		return
	}
	s.now.spent += time.Duration(s.live) * now.Sub(s.at)
	s.now.came += came - s.came
	s.now.least = min(s.now.least, live)
	s.live, s.came, s.at = live, came, now
	if now.Sub(s.now.began) >= stayWindow {
		s.now.lasted = now.Sub(s.now.began)
		s.before, s.now = s.now, stayed{began: now, least: live}
	}
}

// lately returns the number of recent arrivals.
func (s *stay) lately() uint32 { return s.now.came + s.before.came }

// atMost returns an upper bound for the mean duration of connections.
func (s *stay) atMost() time.Duration {
	return (s.now.spent + s.before.spent + unseen) / time.Duration(max(s.lately(), 1))
}

// atLeast returns a lower bound for the mean duration of recent connections. It leaves out those that
// were open throughout, perhaps for hours, because they are not typical.
func (s *stay) atLeast() time.Duration {
	always := time.Duration(s.now.least)*s.at.Sub(s.now.began) + time.Duration(s.before.least)*s.before.lasted
	return (s.now.spent + s.before.spent - always) / time.Duration(s.lately()+1)
}

// judge compares the durations on the host and here to decide whether it gets connections, and reports
// whether it has just become distrusted. If it has attracted all connections, some must be served here
// first.
func (s *stay) judge(here *stay, now time.Time) (distrusted bool) {
	fresh := here.lately() >= freshHere
	switch {
	case s.comparing && !now.Before(s.until): // no connections arrived here, or they were just as short
		*s = stay{}
		return false
	case now.Before(s.until) && !s.comparing, s.lately() < quickEnds:
		return false
	case !fresh && !s.comparing && s.atMost()*muchSooner < (here.now.spent+here.before.spent)/freshHere:
		s.comparing, s.until = true, now.Add(compareFor)
	}
	if !fresh || s.atMost()*muchSooner >= here.atLeast() {
		return false
	}
	*s = stay{until: now.Add(distrustFor)} // measure it from scratch afterwards
	return true
}

// trust holds how long connections last on each host.
type trust struct {
	engine  *dpr.Engine
	log     *slog.Logger
	lasting map[stayKey]*stay
}

// mark temporarily keeps a service's new connections away from hosts where they end much sooner than
// here, provided that this host can serve them.
func (t *trust) mark(snap *lb.Snapshot, service string, own tracking.Sockets, now time.Time) {
	self := snap.Self()
	if self < 0 || !snap.Hosts[self].Eligible() {
		return
	}
	if own.Opened == nil {
		return
	}
	here := t.stayOf(snap.Hosts[self].ID, service)
	here.note(own.Live.Load(), own.Opened.Load(), now)
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		if i == self || h.Live.IsZero() {
			continue
		}
		s := t.stayOf(h.ID, service)
		if !s.comparing {
			s.note(present(h), tracking.Of(t.engine).Handed(h.ID, service), now)
		}
		if s.judge(here, now) {
			t.log.Warn("connections end much sooner at a host than here: it gets none for a while; check its server",
				"host", h.ID, "service", service, "for", distrustFor)
		}
		if now.Before(s.until) {
			h.Flags |= lb.Unhealthy
		}
	}
}

// present estimates how many connections handed to a host are still open. The entry host does not see a
// server's resets, so its own count may be too high. It is capped at the host's reported count plus the
// change since that report.
func present(h *lb.Host) int32 {
	live := h.Live.Load()
	return max(min(live, int32(min(h.Conns, 1<<30))+live-h.LiveThen), 0)
}

// expire drops the records of hosts and services that are neither measured nor distrusted any more.
func (t *trust) expire(now time.Time) {
	maps.DeleteFunc(t.lasting, func(_ stayKey, s *stay) bool { return now.Sub(s.at) > keepUnused && now.After(s.until) })
}

func (t *trust) stayOf(host, service string) *stay {
	key := stayKey{host, service}
	if t.lasting[key] == nil {
		t.lasting[key] = new(stay)
	}
	return t.lasting[key]
}
