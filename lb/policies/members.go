package policies

import (
	"slices"
	"sync"

	"github.com/carom-dpr/carom/lb"
)

// members is the input for the tables and schedules of policies.
type members []member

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
		if h.Eligible() {
			m = append(m, member{id: h.ID, weight: h.Weight, host: int32(i)})
		}
	}
	return m
}

// A cache holds what a policy last built from the members, since most snapshots differ from
// the one before only in their loads.
type cache[T any] struct {
	mu    sync.Mutex
	from  members
	built T
	valid bool
}

func (c *cache[T]) get(from members, build func(members) T) T {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.valid || !slices.Equal(c.from, from) {
		c.built = build(from)
		c.from = from
		c.valid = true
	}
	return c.built
}
