package launch

import (
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/flowstate"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/access"
)

// A Summary is what a router knows about itself and its cluster, in a form that a child process can print. Tests and
// the fault table use it to check that a cluster has recovered.
type Summary struct {
	Up             []string // the hosts that are up, reachable and synced
	L2Peers        []string // the peers that it reaches by their MAC addresses
	Conns          int      // those that it serves, and those that it has redirected
	Unconfirmed    int      // redirected connections that their serving host has not confirmed yet
	Redirected     uint64   // connections since its start
	QueryResponses uint64   // responses to its flow queries
}

// Summarize returns a router's summary for one service.
func Summarize(n *node.Node, service string) Summary {
	s := access.Inspector(n).Status()
	v := Summary{Conns: s.Services[service].Conns, Redirected: s.Engine.Services[service].RedirectedOut, QueryResponses: s.FlowQueries.Resolved}
	v.Unconfirmed = s.Engine.Flows[flowstate.Unconfirmed]
	for _, open := range s.Engine.Open {
		v.Conns += open[service]
	}
	impaired := slices.Concat(s.Unreachable, s.Dead, s.SyncFailed)
	for _, t := range s.Takeovers {
		impaired = append(impaired, t.Host)
	}
	for _, m := range s.Members {
		if slices.ContainsFunc(s.Paths[m.ID], func(p probe.PathStatus) bool { return p.Service == service && p.OK && p.Mode == dpr.L2 }) {
			v.L2Peers = append(v.L2Peers, m.ID)
		}
		if m.State == reports.Up && !slices.Contains(impaired, m.ID) {
			v.Up = append(v.Up, m.ID)
		}
	}
	slices.Sort(v.Up)
	return v
}

// CountUp returns how many hosts a router considers up, including its own.
func CountUp(n *node.Node) (up int) {
	for _, m := range n.Table().(*reports.Holder).Table().Members(time.Now()) {
		if m.State == reports.Up {
			up++
		}
	}
	return up
}
