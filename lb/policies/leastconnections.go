package policies

import (
	"time"

	"github.com/carom-dpr/carom/lb"
)

// LeastConnections looks at all hosts. It hands a connection to the one with the fewest,
// if that saves at least Gain connections. Weights count. Each count is the host's last
// report, corrected by what this chooser has handed to it since (see
// [lb.Host.Estimate]).
//
// Source: Aversa and Bestavros, "Load Balancing a Cluster of Web Servers using
// Distributed Packet Rewriting", 1999. The correction is ours.
//
// Use it in small clusters while reports are younger than half a mean connection
// lifetime. With ten hosts at load 0.9 and a report period of 0.5 lifetimes the mean
// response is 2.5 service times, where [PowerOfD] gives 3.1.
//
// Do not use it when reports are older, or with many hosts: all choosers see the same
// lowest host, and send their connections there. At 5 lifetimes the mean response is 4.8;
// with a hundred hosts it is 13.2, which is worse than never redirecting. A Gain of 3
// repairs much of that.
type LeastConnections struct {
	// Gain is the same as in [PowerOfD], but 0 means 1, which is the rule of the paper:
	// any gain is enough, and in a tie the connection stays.
	Gain int
}

// Build implements [lb.Policy].
func (p LeastConnections) Build(s *lb.Snapshot) lb.Picker {
	return &leastConnections{candidatesOf(s), margin(p.Gain, 1)}
}

type leastConnections struct {
	candidates
	margin int64
}

func (p *leastConnections) Pick(f lb.Flow, _ time.Duration) lb.Choice {
	best := p.lightestPeer(draws(f.Conn))
	return p.settle(&best, p.margin)
}

// Keep implements [lb.Keeper].
func (p *leastConnections) Keep() int {
	best := p.lightestPeer(0)
	return p.keeps(&best, p.margin)
}
