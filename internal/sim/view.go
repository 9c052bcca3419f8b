package sim

import (
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

// A view is what choosers know about hosts.
type view interface {
	// pick returns the host for a connection; ok is false if it is refused.
	pick(c *chooser, f lb.Flow) (server int32, ok bool)
	// change records that a chooser has one connection more or less at a host, as far as it
	// knows.
	change(c *chooser, host int32, by int32)
	// hearers returns who gets a host's reports, in the view's own numbering, and whether a
	// broadcast reaches them.
	hearers(host int32) (list []int32, broadcast bool)
	// receive delivers a report to one of the hearers, which may keep it.
	receive(hearer int32, r *loadinfo.Report)
	// moved records that a host has joined, drains or is gone.
	moved(host int32, to state)
}

// A sight is what a view keeps for a chooser. Each kind of view uses its own part.
type sight struct {
	peers []int32     // the hosts that it hears, sorted; nil means all
	own   lb.Snapshot // its own snapshot, if it has one
	news  bool        // something has changed since the snapshot

	// For a view with boards:
	board      *loadinfo.Table
	taken      time.Duration
	counts     []atomic.Int32 // its connections, by peer
	redirected int            // their sum

	// For a partial view:
	heard []time.Duration // by peer; may be never

	// For an exact view: the version from which its picker was built.
	built uint64

	// For a shared view:
	changes map[int32]correction
}

func (s *simulation) newView() view {
	switch {
	case s.sc.Period == 0:
		return newExact(s)
	case s.sc.View == viewShared:
		return newShared(s)
	case s.sc.View == viewPartial:
		return newPartial(s)
	}
	return newBoards(s)
}

// choose asks a chooser's picker. If no host may serve, a host serves the connection
// itself, and a router refuses it.
func (s *simulation) choose(c *chooser, f lb.Flow) (server int32, ok bool) {
	choice := c.picker.Pick(f, origin+s.now)
	switch {
	case choice.Action == lb.Redirect:
		return number(c.snapshot.Hosts[choice.Host].ID), true
	case choice.Action == lb.Refuse || c.home == none:
		return 0, false
	}
	return c.home, true
}

// An audience says who hears whom.
type audience struct {
	hear [][]int32 // by host: the choosers that hear it; nil means all
	all  []int32
}

// newAudience draws the hosts that each chooser hears.
func newAudience(s *simulation) audience {
	var a audience
	if s.sc.Known > 0 {
		a.hear = make([][]int32, len(s.hosts))
	}
	for i := range s.choosers {
		c := &s.choosers[i]
		a.all = append(a.all, c.number)
		if s.sc.Known == 0 {
			continue
		}
		c.sight.peers = distinct(s.random.network, s.sc.Known, len(s.hosts), c.home)
		for _, p := range c.sight.peers {
			a.hear[p] = append(a.hear[p], c.number)
		}
	}
	return a
}

// distinct draws up to k numbers below n, sorted, without one given number.
func distinct(r *rand.Rand, k, n int, without int32) []int32 {
	drawn := make([]int32, 0, k)
	for room := n - 1; len(drawn) < min(k, room); {
		x := int32(r.IntN(n))
		if at, found := slices.BinarySearch(drawn, x); !found && x != without {
			drawn = slices.Insert(drawn, at, x)
		}
	}
	return drawn
}

func (a *audience) hearers(host int32) ([]int32, bool) {
	if a.hear == nil {
		return a.all, true
	}
	return a.hear[host], false
}

// deaf reports whether a chooser gets no report, because its own host is gone or made it.
func (s *simulation) deaf(c *chooser, r *loadinfo.Report) bool {
	return c.home != none && (s.hosts[c.home].state == gone || s.hosts[c.home].id == r.ID)
}
