package policies

import (
	"time"

	"github.com/carom-dpr/carom/lb"
)

// Random gives each connection to a random host, including this one, in proportion to the
// weights.
//
// It is the baseline for other policies. It needs to know only which hosts are there. At load
// 0.9 its mean response is 10 service times. It redirects all but one connection in n.
type Random struct{}

// Build implements [lb.Policy].
func (Random) Build(s *lb.Snapshot) lb.Picker {
	all := eligibleHosts(s)
	weights := make([]float64, len(all))
	for k, i := range all {
		weights[k] = float64(s.Hosts[i].Weight)
	}
	return &random{hosts: newAliasTable(all, weights), self: s.Self()}
}

type random struct {
	hosts aliasTable
	self  int
}

func (p *random) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	if len(p.hosts) == 0 {
		return lb.Choice{}
	}
	d := draws(f.Conn)
	return choiceFor(p.hosts.draw(d.next()), p.self)
}

// eligibleHosts lists the eligible hosts, including this host, in the snapshot's order.
func eligibleHosts(s *lb.Snapshot) []int32 {
	all := make([]int32, 0, len(s.Hosts))
	for i := range s.Hosts {
		if s.Hosts[i].Eligible() {
			all = append(all, int32(i))
		}
	}
	return all
}
