package sim

import (
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

// shared is the view of hosts that share one board. A chooser knows two things better than
// the board: its own count and its own redirects. They are added before it picks and
// removed afterwards: the hosts of the only snapshot point to counters that hold these
// differences, and its own host has the flag lb.Local meanwhile. So the memory
// for a chooser is only what it knows itself.
type shared struct {
	*simulation
	board    *loadinfo.Table
	snapshot *lb.Snapshot
	news     bool
	taken    time.Duration
	place    []int32         // index of a host in the snapshot, or none
	heard    []time.Duration // by host: the time of its latest report
	worn     *chooser        // the chooser whose knowledge is added now
	better   []atomic.Int32  // by host: what that chooser knows better
}

// A correction is the change of a chooser's connections at a host since a report.
type correction struct {
	by    int32
	since time.Duration // the report's time
}

// watcher is the only hearer of a shared view.
var watcher = []int32{0}

func newShared(s *simulation) *shared {
	v := &shared{
		simulation: s, news: true, place: make([]int32, s.sc.Hosts),
		heard: make([]time.Duration, s.sc.Hosts), better: make([]atomic.Int32, s.sc.Hosts),
	}
	v.board = loadinfo.NewTable(loadinfo.TableConfig{
		Period: s.period(), MaxHosts: s.sc.Hosts,
		Live: func(host, _ string) lb.Gauge { return lb.GaugeOf(&v.better[number(host)]) },
	})
	v.board.Snapshot(serviceName, clock(0)) // from now on it asks for the counters
	for i := range s.choosers {
		s.choosers[i].sight.changes = map[int32]correction{}
	}
	for i := range s.hosts {
		v.moved(int32(i), s.hosts[i].state)
	}
	return v
}

func (v *shared) moved(n int32, to state) {
	if to != draining {
		v.hosts[n].board = v.newBoard(n, loadinfo.TableConfig{})
	}
	if v.sc.Routers == 0 && to == gone {
		v.wear(nil)
		clear(v.choosers[n].sight.changes)
	}
}

func (v *shared) hearers(int32) ([]int32, bool) { return watcher, true }

func (v *shared) receive(_ int32, r *loadinfo.Report) {
	v.wear(nil) // the board reads the counters with each report, so they must be 0
	if v.board.Receive(*r, clock(v.now)) == nil {
		v.news = true
		v.heard[number(r.ID)] = v.now
	}
}

func (v *shared) pick(c *chooser, f lb.Flow) (int32, bool) {
	if v.news && (v.snapshot == nil || v.now-v.taken >= lifetimes(v.sc.Rebuild)) {
		v.look()
	}
	if c.home != none && v.place[c.home] == none {
		return c.home, true // no report has come yet, so it is not in the snapshot
	}
	v.wear(c)
	if c.picker == nil {
		c.snapshot = v.snapshot
		c.picker = c.policy.Build(c.snapshot)
	}
	return v.choose(c, f)
}

func (v *shared) placeOf(host int32) int32 {
	if host == none {
		return none
	}
	return v.place[host]
}

// look takes a snapshot, and drops the pickers of the previous one at once: for ten
// thousand choosers and as many hosts they take gigabytes.
func (v *shared) look() {
	v.wear(nil)
	v.snapshot = v.board.Snapshot(serviceName, clock(v.now))
	v.snapshot.Taken = origin + v.now
	v.news, v.taken = false, v.now
	for i := range v.choosers {
		v.choosers[i].picker = nil
	}
	for i := range v.place {
		v.place[i] = none
	}
	for i := range v.snapshot.Hosts {
		v.place[number(v.snapshot.Hosts[i].ID)] = int32(i)
	}
}

// wear adds what a chooser knows better. Nil means nothing.
func (v *shared) wear(c *chooser) {
	if v.worn != c {
		v.undress()
		if v.worn = c; c != nil {
			v.dress(c)
		}
	}
	if c == nil {
		return
	}
	if at := v.placeOf(c.home); at != none { // its own count changes at any time
		v.better[c.home].Store(v.hosts[c.home].conns.Load() - int32(v.snapshot.Hosts[at].Conns))
	}
}

func (v *shared) undress() {
	if v.worn == nil {
		return
	}
	for host := range v.worn.sight.changes {
		v.better[host].Store(0)
	}
	if v.worn.home != none {
		v.better[v.worn.home].Store(0)
	}
	if at := v.placeOf(v.worn.home); at != none {
		v.snapshot.Hosts[at].Flags &^= lb.Local
	}
}

func (v *shared) dress(c *chooser) {
	if at := v.placeOf(c.home); at != none {
		v.snapshot.Hosts[at].Flags |= lb.Local
	}
	for host, x := range c.sight.changes {
		if x.since != v.heard[host] {
			delete(c.sight.changes, host) // the latest report includes it
			continue
		}
		v.better[host].Store(x.by)
	}
}

func (v *shared) change(c *chooser, host int32, by int32) {
	x := c.sight.changes[host]
	if x.since != v.heard[host] {
		x = correction{since: v.heard[host]}
	}
	x.by += by
	c.sight.changes[host] = x
	if v.worn == c {
		v.better[host].Store(x.by)
	}
}
