package command

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/lb"
)

const (
	// keptChoices is how many of its last choices a host remembers.
	keptChoices = 10000
	// maxSeen is how many candidates are remembered with a choice. In a larger cluster these are this
	// host and those with the fewest connections.
	maxSeen = 8
)

// choices are the last choices of this host's policies, with what the policies saw. Adding a choice never
// waits for readers.
type choices struct {
	next atomic.Uint64
	ring [keptChoices]choice
}

// A choice is an entry of the ring.
type choice struct {
	mu    sync.Mutex
	flow  lb.Flow
	at    time.Duration // by the clock of Pick
	scene *scenery      // nil: unused
	do    lb.Action
	host  int32          // index of the chosen host in the snapshot
	conns [maxSeen]int32 // of the scene's candidates, when it was made
	more  int32          // connections of the chosen host, if the cluster has more hosts than candidates
}

// A scenery is what all choices from one snapshot have in common.
type scenery struct {
	service string
	policy  lb.Policy
	built   time.Time     // wall clock time when the pickers' clock showed
	clock   time.Duration // this
	whole   bool          // the candidates are all hosts
	hosts   []lb.Host     // the candidates as reported, without live counts
	index   []int32       // their indexes in the snapshot

	excluded map[string]string // see lb.Snapshot
}

func newScenery(service string, policy lb.Policy, s *lb.Snapshot) *scenery {
	x := &scenery{service: service, policy: policy, built: time.Now(), clock: s.Taken, whole: len(s.Hosts) <= maxSeen, excluded: s.Excluded}
	for i := range s.Hosts {
		x.index = append(x.index, int32(i))
	}
	if !x.whole {
		slices.SortStableFunc(x.index, func(a, b int32) int { return rank(s, a) - rank(s, b) })
		x.index = slices.Clone(x.index[:maxSeen])
	}
	for _, i := range x.index {
		h := s.Hosts[i]
		h.Live = lb.Gauge{}
		x.hosts = append(x.hosts, h)
	}
	return x
}

// rank sorts this host first, then by connections, and hosts that may get no connections last.
func rank(s *lb.Snapshot, i int32) int {
	switch h := &s.Hosts[i]; {
	case s.Hosts[i].IsLocal():
		return -1
	case !h.Eligible():
		return 1<<31 - 1
	default:
		return int(min(h.Estimate(), 1<<30))
	}
}

// add remembers a choice in place of the oldest. It neither waits nor allocates: if that entry is
// being read, the new choice is dropped.
func (c *choices) add(x *scenery, hosts []lb.Host, f lb.Flow, now time.Duration, made lb.Choice) {
	entry := &c.ring[c.next.Add(1)%keptChoices]
	if !entry.mu.TryLock() {
		return
	}
	entry.flow, entry.at, entry.scene, entry.do, entry.host = f, now, x, made.Do, int32(made.Host)
	for k, i := range x.index {
		entry.conns[k] = int32(hosts[i].Estimate())
	}
	if made.Do == lb.Send && !x.whole {
		entry.more = int32(hosts[made.Host].Estimate())
	}
	entry.mu.Unlock()
}

// A madeChoice is a copy of a remembered choice.
type madeChoice struct {
	flow   lb.Flow
	at     time.Time
	scene  *scenery
	choice lb.Choice
	conns  [maxSeen]int32
	more   int32
}

// all returns the remembered choices by the hash of the connection. If there are several for a connection,
// it returns the last.
func (c *choices) all() map[uint64]madeChoice {
	made := make(map[uint64]madeChoice)
	for i := range c.ring {
		e := &c.ring[i]
		e.mu.Lock()
		if e.scene != nil {
			at := e.scene.built.Add(e.at - e.scene.clock)
			if old, twice := made[e.flow.Conn]; !twice || old.at.Before(at) {
				made[e.flow.Conn] = madeChoice{e.flow, at, e.scene, lb.Choice{Do: e.do, Host: int(e.host)}, e.conns, e.more}
			}
		}
		e.mu.Unlock()
	}
	return made
}
