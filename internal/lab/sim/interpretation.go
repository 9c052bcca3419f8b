package sim

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// loadInterpretation is the rule of Dahlin, "Interpreting Stale Load Information", IEEE TPDS 11(10), 2000,
// for equal hosts. It spreads the connections that it expects so that they bring the hosts to the same level.
// The basic rule does that over a whole report period. The aggressive one chooses among the hosts that should be
// lowest by now. Both are references for the policies of package lb.
type loadInterpretation struct {
	aggressive bool
	rate       float64 // connections per lifetime, in the whole cluster
	period     time.Duration
}

// Build implements lb.Policy.
func (p loadInterpretation) Build(s *lb.Snapshot) lb.Picker {
	q := &levels{loadInterpretation: p, self: s.Self()}
	var ages time.Duration
	for i := range s.Hosts {
		if h := &s.Hosts[i]; h.Eligible() {
			q.hosts = append(q.hosts, level{host: i, conns: float64(h.Open())})
			ages += h.Age
		}
	}
	q.reported = s.Taken - ages/time.Duration(max(len(q.hosts), 1))/stretch
	slices.SortStableFunc(q.hosts, func(a, b level) int { return cmp.Compare(a.conns, b.conns) })
	for k := 1; k < len(q.hosts); k++ {
		q.hosts[k].cost = q.hosts[k-1].cost + float64(k)*(q.hosts[k].conns-q.hosts[k-1].conns)
	}
	return q
}

type levels struct {
	loadInterpretation
	hosts    []level       // the lowest first
	reported time.Duration // when their reports were made, on average, on the policyClock
	self     int
}

type level struct {
	host  int
	conns float64
	cost  float64 // the connections that raise all lower hosts to this one
}

// Pick implements lb.Picker.
func (p *levels) Pick(f lb.Flow, now time.Duration) lb.Choice {
	if len(p.hosts) == 0 {
		return lb.Choice{}
	}
	// The basic rule's shares are those of the aggressive rule at a random time in the period.
	elapsed := max(now-p.reported, 0) * stretch
	if !p.aggressive {
		elapsed = time.Duration(hash(0, f.Conn) % uint64(p.period+1))
	}
	arrived := p.rate * elapsed.Seconds()
	lowest := sort.Search(len(p.hosts), func(k int) bool { return p.hosts[k].cost > arrived })
	if host := p.hosts[hash(1, f.Conn)%uint64(lowest)].host; host != p.self {
		return lb.Choice{Action: lb.Redirect, Host: host}
	}
	return lb.Choice{}
}
