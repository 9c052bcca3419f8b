package sim

import (
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A conn is a connection from its arrival to its end.
type conn struct {
	arrived  time.Duration // when its current request came, or its last response ended
	work     time.Duration // the service time that is needed at speed 1
	detour   time.Duration // what each way through its entry host takes, if that is at another site
	later    []Request
	idleAt   time.Duration // when it stops being active, or 0 while it has a request
	isIdle   bool
	server   int32
	balancer int32

	// The incarnations of both hosts when it began. Later ones do not know it.
	serverIncarnation, balancerIncarnation uint32
}

// none is the index of no host.
const none = -1

// state is what a host can do.
type state uint8

const (
	up state = iota
	draining
	gone // it has not come yet, or died
)

// A host is a server, and an entry unless the scenario has routers.
type host struct {
	id          string
	speed       float64
	state       state
	incarnation uint32 // counts its deaths, to recognize events from before the last
	conns       atomic.Int32
	waiting     atomic.Int32     // requests without a response; unlike a router, the simulator counts them however old they are
	idle        atomic.Int32     // connections that are not active
	sockets     int32            // what is left of Scenario.Sockets
	keptAlive   []int32          // the connections that have had their last response, oldest first
	table       *reports.Table   // makes its reports; in some views it hears others too
	notices     *reports.Notices // nil if the scenario has none
	lastCount   uint32           // the count in its last report
	lastReport  time.Duration    // when that was
	served      int32            // how many connections are being served
	backlog     []int32          // the connections that wait for a slot, oldest first

	meter price.Meter // its times are real ones; see RealLifetime
	begun uint64      // counts the connections that it has accepted

	hasSubscribers bool // its notices listen for changes of conns
	notifyDue      bool // an event will call them

	// What it has done since its last report, to compute its load.
	work     time.Duration // slots times time
	changed  time.Duration
	reported time.Duration

	utilization float64 // the share of busy slots in its last report

	share sharing
}

// addServed records that the number of connections being served changes at now.
func (h *host) addServed(change int32, now time.Duration) {
	h.work += time.Duration(h.served) * (now - h.changed)
	h.served, h.changed = h.served+change, now
}

// takeUtilization returns the share of slots that was busy since the last report.
func (h *host) takeUtilization(slots int, now time.Duration) float64 {
	h.addServed(0, now)
	span := max(now-h.reported, 1)
	share := float64(h.work) / float64(span) / float64(slots)
	h.work, h.reported = 0, now
	return share
}

// sharing is a processor that all connections share equally. Its own clock, done, is the
// work that each of them has received; the more there are, the slower it runs. So a
// connection ends when done reaches a value that is known when it begins, and the order of
// ends never changes.
type sharing struct {
	done float64 // seconds of work
	at   time.Duration
	due  time.Duration  // when the first one ends; other events are out of date
	ends queue[float64] // the connections, by the value of done at which they end
}

// advance advances the clock to now.
func (s *sharing) advance(now time.Duration, speed float64) {
	if n := len(s.ends); n > 0 {
		s.done += (now - s.at).Seconds() * speed / float64(n)
	}
	s.at = now
}

// next returns when the first connection ends if no other arrives before.
func (s *sharing) next(speed float64) time.Duration {
	left := max(s.ends[0].at-s.done, 0) * float64(len(s.ends)) / speed
	s.due = s.at + time.Duration(left*float64(time.Second)) + 1 // rounded up: then it has ended
	return s.due
}
