package lb_test

import (
	"fmt"
	"time"

	"github.com/carom-dpr/carom/lb"
)

// idleFirst serves a connection here unless some peer has none at all. To write your own
// policy, you need a type with Build, which does the work that depends only on the hosts,
// and one with Pick.
type idleFirst struct{}

func (idleFirst) Build(s *lb.Snapshot) lb.Picker {
	var idle idlePicker
	for i := range s.Hosts {
		if !s.Hosts[i].IsLocal() && s.Hosts[i].Eligible() {
			idle.peers = append(idle.peers, i)
		}
	}
	idle.hosts = s.Hosts
	return &idle
}

type idlePicker struct {
	hosts []lb.Host
	peers []int
}

func (p *idlePicker) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	for k := range p.peers {
		// Start at a place that depends on the flow, so that entry hosts do not all fill the
		// first idle peer.
		i := p.peers[(f.Conn+uint64(k))%uint64(len(p.peers))]
		if p.hosts[i].Estimate() == 0 {
			return lb.Choice{Action: lb.Redirect, Host: i}
		}
	}
	return lb.Choice{}
}

func ExamplePolicy() {
	s := &lb.Snapshot{Hosts: []lb.Host{
		{ID: "a", Weight: 1, Conns: 7, Flags: lb.Local},
		{ID: "b", Weight: 1, Conns: 2},
		{ID: "c", Weight: 1},
	}}
	c := idleFirst{}.Build(s).Pick(lb.Flow{Conn: 42}, 0)
	fmt.Println(c.Action == lb.Redirect, s.Hosts[c.Host].ID)
	// Output: true c
}
