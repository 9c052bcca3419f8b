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
	quota bool          // it stands for the connections that the kernel kept after it, and has no flow
	do    lb.Action
	host  int32          // index of the chosen host in the snapshot
	conns [maxSeen]int32 // of the scene's candidates, when it was made
	fresh [maxSeen]bool  // whether these were pushed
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
		h.Live, h.Notice = lb.Gauge{}, nil
		x.hosts = append(x.hosts, h)
	}
	return x
}

// rank sorts this host first, then those that it watches, then by connections, and hosts that may get no connections last.
func rank(s *lb.Snapshot, i int32) int {
	switch h := &s.Hosts[i]; {
	case s.Hosts[i].IsLocal():
		return -1
	case !h.Eligible():
		return 1<<31 - 2
	case h.Notice != nil:
		return int(min(h.Estimate(), 1<<29))
	default:
		return 1<<30 + int(min(h.Estimate(), 1<<29))
	}
}

// add remembers a choice in place of the oldest. It neither waits nor allocates: if that entry is
// being read, the new choice is dropped.
func (c *choices) add(x *scenery, hosts []lb.Host, f lb.Flow, now time.Duration, made lb.Choice) {
	c.put(x, hosts, f, now, made, false)
}

// addQuota is like add, and remembers that the kernel may keep the next connections without asking.
func (c *choices) addQuota(x *scenery, hosts []lb.Host) {
	c.put(x, hosts, lb.Flow{}, x.clock+time.Since(x.built), lb.Choice{}, true)
}

func (c *choices) put(x *scenery, hosts []lb.Host, f lb.Flow, now time.Duration, made lb.Choice, isQuota bool) {
	entry := &c.ring[c.next.Add(1)%keptChoices]
	if !entry.mu.TryLock() {
		return
	}
	entry.flow, entry.at, entry.scene, entry.quota, entry.do, entry.host = f, now, x, isQuota, made.Do, int32(made.Host)
	for k, i := range x.index {
		entry.conns[k] = int32(hosts[i].Estimate())
		_, entry.fresh[k] = hosts[i].Fresh()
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
	fresh  [maxSeen]bool
	more   int32
	quota  bool
}

// A recollection is a copy of all that is remembered.
type recollection struct {
	byHash map[uint64]madeChoice   // the last choice for each connection
	quotas map[string][]madeChoice // by service, the oldest first
}

// all returns the remembered choices and quotas.
func (c *choices) all() recollection {
	r := recollection{make(map[uint64]madeChoice), make(map[string][]madeChoice)}
	for i := range c.ring {
		switch made := c.ring[i].read(); {
		case made.scene == nil:
		case made.quota:
			r.quotas[made.scene.service] = append(r.quotas[made.scene.service], made)
		case r.byHash[made.flow.Conn].at.Before(made.at):
			r.byHash[made.flow.Conn] = made
		}
	}
	for _, list := range r.quotas {
		slices.SortFunc(list, func(a, b madeChoice) int { return a.at.Compare(b.at) })
	}
	return r
}

func (e *choice) read() madeChoice {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.scene == nil {
		return madeChoice{}
	}
	return madeChoice{e.flow, e.scene.built.Add(e.at - e.scene.clock), e.scene, lb.Choice{Do: e.do, Host: int(e.host)}, e.conns, e.fresh, e.more, e.quota}
}

const (
	// beganWithin is how far dpr.FlowInfo.Began may be off.
	beganWithin = 1100 * time.Millisecond
	// choiceLasts is how long before its first packet here a connection may have been chosen for: a peer may have
	// had it first. A quota lasts no longer, since it ends with its snapshot.
	choiceLasts = 4 * time.Second
)

// find returns why a connection is where it is. began is zero unless the kernel may have kept it. Then a much
// older choice was for another connection with the same ports.
func (r recollection) find(hash uint64, service string, began time.Time) (c madeChoice, known bool) {
	earliest := began.Add(-beganWithin - choiceLasts)
	if c, known = r.byHash[hash]; began.IsZero() || known && c.at.After(earliest) {
		return c, known
	}
	quotas := r.quotas[service]
	n, _ := slices.BinarySearchFunc(quotas, began.Add(beganWithin), func(q madeChoice, t time.Time) int { return q.at.Compare(t) })
	if n == 0 || quotas[n-1].at.Before(earliest) {
		return madeChoice{}, false
	}
	return quotas[n-1], true
}
