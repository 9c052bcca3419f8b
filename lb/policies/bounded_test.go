package policies

import (
	"math"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// slowBounded walks from the key to each next point, which it finds by searching all.
func slowBounded(s *lb.Snapshot, capacity float64, key uint64) int {
	type spot struct {
		way  uint64
		host int
	}
	var spots []spot
	start, heaviest := scramble(key), 0.0
	for _, h := range s.Hosts {
		heaviest = max(heaviest, float64(h.Weight))
	}
	for i, h := range s.Hosts {
		n := numbers(h.ID)
		for range int(math.Round(100 * float64(h.Weight) / heaviest)) {
			if way := n.next() - start; h.Eligible() {
				spots = append(spots, spot{way, i})
			}
		}
	}
	slices.SortFunc(spots, func(a, b spot) int {
		if a.way < b.way {
			return -1
		}
		return 1
	})
	for _, at := range spots {
		if h := s.Hosts[at.host]; h.Estimate() < int64(math.Ceil(capacity*float64(h.Weight)-1e-6)) {
			return at.host
		}
	}
	return -1
}

func TestBoundedLoadAgainstOracle(t *testing.T) {
	rnd := seeded(60)
	for range 200 {
		s := crowd(1 + rnd.IntN(6))
		for i := range s.Hosts {
			s.Hosts[i].Conns, s.Hosts[i].Weight = uint32(rnd.IntN(30)), uint16(1+rnd.IntN(3))
			if rnd.IntN(5) == 0 {
				s.Hosts[i].Flags = lb.Stale
			}
		}
		conns, weight := 1.0, 0.0
		for _, h := range s.Hosts {
			if h.Eligible() {
				conns, weight = conns+float64(h.Conns), weight+float64(h.Weight)
			}
		}
		picker := new(BoundedLoad).Build(s)
		for range 20 {
			f := flow(rnd)
			require.Equal(t, to(slowBounded(s, 1.25*conns/weight, f.Conn), -1), picker.Pick(f, 0))
		}
	}
}

// settleAll adds the flows one after another, with a new snapshot for every tenth, and
// returns the host of each.
func settleAll(t *testing.T, p *BoundedLoad, s *lb.Snapshot, flows []lb.Flow) (hosts []string) {
	for i := range s.Hosts {
		s.Hosts[i].Live = newGauge()
	}
	picker, capacity := p.Build(s), 0.0
	for k, f := range flows {
		if k%10 == 0 {
			picker = p.Build(s)
			capacity = p.capacity
		}
		h := &s.Hosts[picker.Pick(f, 0).Host]
		require.Less(t, h.Estimate(), int64(math.Ceil(capacity*float64(h.Weight)*(1-rounding))))
		counter(h.Live).Add(1)
		hosts = append(hosts, h.ID)
	}
	return hosts
}

func randomFlows(n int, seed uint64) []lb.Flow {
	rnd, flows := seeded(seed), make([]lb.Flow, n)
	for i := range flows {
		flows[i] = flow(rnd)
	}
	return flows
}

// No host has more than Factor times the average at the last snapshot, rounded up. This is
// checked while the load grows, and again at the end.
func TestBoundedLoadIsBounded(t *testing.T) {
	for _, factor := range []float64{1.05, 1.25, 2} {
		s, p := crowd(10), &BoundedLoad{Factor: factor}
		settleAll(t, p, s, randomFlows(1000, 61))
		for _, h := range s.Hosts {
			require.LessOrEqual(t, h.Estimate(), int64(math.Ceil(factor*1000/10)), "%g", factor)
		}
	}
}

// insert places each flow in turn, with a fixed capacity. It returns the hosts, and how
// many hosts were visited on the way.
func insert(s *lb.Snapshot, perWeight float64, flows []lb.Flow) (hosts []string, met int) {
	live := make([]atomic.Int32, len(s.Hosts))
	for i := range s.Hosts {
		s.Hosts[i].Live, s.Hosts[i].LiveThen = gaugeOf(&live[i]), 0
	}
	p := &BoundedLoad{}
	picker := p.Build(s).(*boundedLoad)
	picker.capacity = perWeight
	for _, f := range flows {
		h := &s.Hosts[picker.Pick(f, 0).Host]
		counter(h.Live).Add(1)
		hosts = append(hosts, h.ID)
		met += 1
		d := draws(f.Conn)
		for at := picker.ring.next(d.next()); s.Hosts[picker.ring.points[at].owner].ID != h.ID; at = (at + 1) % len(picker.ring.points) {
			met++
		}
	}
	return hosts, met
}

// With 100 points per host, a factor of 1.25 and 100 keys per host, keys visit at most 1.01
// hosts. When a host leaves and the capacity stays, its own keys move, and others worth at
// most two hosts.
func TestBoundedLoadMoves(t *testing.T) {
	const n, average = 100, 100
	flows, perWeight := randomFlows(n*average, 62), 1.25*average/10 // hosts weigh 10
	s := crowd(n)
	before, met := insert(s, perWeight, flows)
	require.LessOrEqual(t, float64(met)/float64(len(flows)), 1.01)
	for _, h := range s.Hosts {
		require.LessOrEqual(t, h.Estimate(), int64(125))
	}
	for _, gone := range []int{0, 33, 99} {
		after, _ := insert(without(s, gone), perWeight, flows)
		_, needless := moved(before, after, s.Hosts[gone].ID)
		require.LessOrEqual(t, needless, 2*average)
	}
}

// With 10 keys per host and a factor of 1.5 the capacity of 15 stays
// when one of 1000 leaves, though 1.5 * 10000 / 999 is more than 15.
func TestBoundedLoadFreezesItsCapacity(t *testing.T) {
	p := &BoundedLoad{Factor: 1.5}
	s := crowd(1000)
	limit := func(s *lb.Snapshot) int64 {
		b := p.Build(s).(*boundedLoad)
		return b.limit(&b.hosts[1])
	}
	grow := func(s *lb.Snapshot, conns uint32) *lb.Snapshot {
		for i := range s.Hosts {
			s.Hosts[i].Conns, s.Hosts[i].Weight = conns, 1
		}
		s.Hosts[0].Conns-- // including the connection to be placed, the average is even
		return s
	}
	require.EqualValues(t, 15, limit(grow(s, 10)))
	require.EqualValues(t, 15, limit(without(s, 5)))
	require.EqualValues(t, 15, limit(s), "and back")
	require.EqualValues(t, 15, limit(grow(s, 11)))
	require.EqualValues(t, 21, limit(grow(s, 14)), "less than 1.25 times the average is too little")
	require.LessOrEqual(t, limit(grow(s, 13)), int64(19), "more than 1.5 times it too much")
	require.Equal(t, limit(grow(s, 13)), limit(grow(s, 14)), "and little changes leave it")
}

// If many connections come between two snapshots, all hosts are full, and the lightest get
// them.
func TestBoundedLoadAllFull(t *testing.T) {
	s := crowd(4)
	for i := range s.Hosts {
		s.Hosts[i].Live = newGauge()
	}
	picker := new(BoundedLoad).Build(s)
	for _, f := range randomFlows(4000, 63) {
		counter(s.Hosts[picker.Pick(f, 0).Host].Live).Add(1)
	}
	for _, h := range s.Hosts {
		require.InDelta(t, 1000, h.Estimate(), 50)
	}
}
