package catalogue

import (
	"math"

	"github.com/carom-dpr/carom/lb/placement"
)

// planner follows the plans of package placement.
type planner struct {
	*world
	rate []float64 // of viewers in a minute, by title
	peak float64   // of all titles
}

const (
	planPeriod = hour / 2
	learning   = 0.2 // the part of a period in what is known of a title
	forgetting = 0.1 // the part of the peak that is forgotten each day
)

func (p *planner) plan() {
	p.updateRates(p.rate, planPeriod, learning)
	objects, sum := make([]placement.Object, len(p.rate)), 0.0
	for _, r := range p.rate {
		sum += r
	}
	p.peak = max(sum, p.peak*math.Pow(1-forgetting, planPeriod/day))
	for v, r := range p.rate {
		objects[v] = placement.Object{ID: uint64(v), Demand: r / max(sum, 1e-9) * p.peak * p.sc.Session}
	}
	hosts := make([]placement.Host, len(p.hosts))
	for i := range p.hosts {
		h := &p.hosts[i]
		hosts[i] = placement.Host{MaxObjects: h.Room, MaxConns: float64(h.Streams), Objects: h.listTitles()}
	}
	steps, err := placement.Plan(objects, hosts, placement.Options{HasOrigin: true})
	if err != nil {
		panic(err) // the scenario was checked
	}
	for _, c := range steps.Spare {
		p.hosts[c.Host].titles[c.Object].worth = c.Value
	}
	want := make([][]int, len(hosts))
	for _, c := range steps.Copies {
		want[c.Host] = append(want[c.Host], int(c.Object))
	}
	for i := range want {
		p.setCopyQueue(i, want[i])
	}
}
