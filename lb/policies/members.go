package policies

import (
	"slices"
	"sync"

	"github.com/carom-dpr/carom/lb"
)

// members is the input for the tables of hashing policies.
type members struct {
	list []member
	// heaviest is the greatest weight of all hosts, including ineligible ones. Weights are
	// relative to it, and a host that drains must not change what the others' weights mean.
	heaviest uint16
}

// A member is an eligible host.
type member struct {
	id     string
	weight uint16
	host   int32 // its index in the snapshot
}

func membersOf(s *lb.Snapshot) members {
	var m members
	for i := range s.Hosts {
		h := &s.Hosts[i]
		m.heaviest = max(m.heaviest, h.Weight)
		if h.Eligible() {
			m.list = append(m.list, member{h.ID, h.Weight, int32(i)})
		}
	}
	return m
}

func (m members) equal(o members) bool {
	return m.heaviest == o.heaviest && slices.Equal(m.list, o.list)
}

// A cache holds what a policy last built from the members, since most snapshots differ from
// the one before only in their loads.
type cache[T any] struct {
	mu    sync.Mutex
	from  members
	built T
	some  bool
}

func (c *cache[T]) get(from members, build func(members) T) T {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.some || !c.from.equal(from) {
		c.from, c.built, c.some = from, build(from), true
	}
	return c.built
}
