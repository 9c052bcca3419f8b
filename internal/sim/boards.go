package sim

import (
	"slices"
	"sync/atomic"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

// boards is the view of hosts that each have their own board, as in a real cluster.
type boards struct {
	*simulation
	audience
}

func newBoards(s *simulation) *boards {
	v := &boards{s, newAudience(s)}
	for i := range s.hosts {
		v.moved(int32(i), s.hosts[i].state)
	}
	if s.sc.Routers > 0 {
		for i := range s.choosers {
			c := &s.choosers[i]
			v.open(c, loadinfo.NewTable(v.config(c)))
		}
	}
	return v
}

func (v *boards) config(c *chooser) loadinfo.TableConfig {
	return loadinfo.TableConfig{
		Period: v.period(), MaxHosts: len(v.hosts),
		Live: func(host, _ string) lb.Gauge { return lb.GaugeOf(v.count(c, number(host))) },
	}
}

// count returns a chooser's counter of its connections at a host.
func (v *boards) count(c *chooser, host int32) *atomic.Int32 {
	if c.sight.peers == nil {
		return &c.sight.counts[host]
	}
	at, _ := slices.BinarySearch(c.sight.peers, host)
	return &c.sight.counts[at]
}

// open gives a chooser an empty board.
func (v *boards) open(c *chooser, b *loadinfo.Table) {
	n := len(c.sight.peers)
	if c.sight.peers == nil {
		n = len(v.hosts)
	}
	c.sight.board, c.sight.counts, c.sight.redirected, c.sight.news = b, make([]atomic.Int32, n), 0, true
	b.Snapshot(serviceName, clock(v.now)) // so that the board asks for the counters from now on
}

func (v *boards) moved(n int32, to state) {
	h := &v.hosts[n]
	if v.sc.Routers > 0 {
		if to != draining {
			h.board = v.newBoard(n, loadinfo.TableConfig{})
		}
		return
	}
	c := &v.choosers[n]
	if to != draining {
		h.board = v.newBoard(n, v.config(c))
		h.notices = v.newNotices(n)
		v.open(c, h.board)
	}
	c.sight.news = true
}

func (v *boards) pick(c *chooser, f lb.Flow) (int32, bool) {
	own := &c.sight
	if c.picker == nil || own.news && v.now-own.taken >= lifetimes(v.sc.Rebuild) {
		c.snapshot = own.board.Snapshot(serviceName, clock(v.now))
		c.snapshot.Taken = origin + v.now
		if c.home != none && v.hosts[c.home].notices != nil {
			v.hosts[c.home].notices.Attach(serviceName, c.snapshot, own.redirected)
		}
		c.picker = c.policy.Build(c.snapshot)
		own.news, own.taken = false, v.now
	}
	return v.choose(c, f)
}

func (v *boards) change(c *chooser, host int32, by int32) {
	v.count(c, host).Add(by)
	c.sight.redirected += int(by)
}

func (v *boards) receive(hearer int32, r *loadinfo.Report) {
	c := &v.choosers[hearer]
	if !v.deaf(c, r) && c.sight.board.Receive(*r, clock(v.now)) == nil {
		c.sight.news = true
	}
}
