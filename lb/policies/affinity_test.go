package policies

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/lb"
)

// slowAffinity is the definition: for each of the key's d random points it finds the next
// new host, searching the whole ring; then it chooses.
func slowAffinity(s *lb.Snapshot, d, margin int, key uint64) (first int, lighter []int) {
	points, of := draws(key), []int{}
	for range d {
		host, ahead, p := -1, uint64(0), points.next()
		for i, h := range s.Hosts {
			n := numbers(h.ID)
			for range affinityPoints {
				way := n.next() - p
				if h.Eligible() && !slices.Contains(of, i) && (host < 0 || way < ahead) {
					host, ahead = i, way
				}
			}
		}
		of = append(of, host)
	}
	load := func(i, less int) float64 {
		return float64(s.Hosts[i].Estimate()+1-int64(less)) / float64(s.Hosts[i].Weight)
	}
	for _, i := range of[1:] {
		if load(i, 0) < load(of[0], margin) {
			lighter = append(lighter, i)
		}
	}
	least := 1e300
	for _, i := range lighter {
		least = min(least, load(i, 0))
	}
	return of[0], slices.DeleteFunc(lighter, func(i int) bool { return load(i, 0) > least })
}

func TestAffinityAgainstOracle(t *testing.T) {
	rnd := seeded(70)
	for range 150 {
		s := crowd(4 + rnd.IntN(5))
		for i := range s.Hosts {
			s.Hosts[i].Conns = uint32(rnd.IntN(5))
		}
		s.Hosts[0].Flags = lb.Draining
		d, margin := 1+rnd.IntN(3), rnd.IntN(2)
		picker := (&Affinity{D: d, Gain: margin + 1, By: ByClient}).Build(s)
		for range 10 {
			f := flow(rnd)
			first, lighter := slowAffinity(s, d, margin, f.Client)
			got := served(t, s, picker.Pick(f, 0))
			if len(lighter) == 0 {
				require.Equal(t, first, got)
			} else {
				require.Contains(t, lighter, got)
			}
		}
	}
}

// A client stays with its candidates whatever the load, and with the first of them as long
// as loads are equal. Candidates are distinct even with few hosts.
func TestAffinityKeepsToItsCandidates(t *testing.T) {
	rnd := seeded(71)
	for n := 1; n < 6; n++ {
		s := crowd(n)
		p := &Affinity{D: 3, By: ByClient}
		for range 200 {
			f := flow(rnd)
			of := p.Build(s).(Finder).Candidates(nil, f)
			require.Len(t, of, min(3, n))
			require.Equal(t, of[0], p.Build(s).Pick(f, 0).Host)
			loaded := crowd(n)
			for i := range loaded.Hosts {
				loaded.Hosts[i].Conns = rnd.Uint32N(9)
			}
			f.Conn = rnd.Uint64()
			picker := p.Build(loaded)
			require.Equal(t, of, picker.(Finder).Candidates(nil, f))
			require.Contains(t, of, picker.Pick(f, 0).Host)
		}
	}
}

// If a host leaves, keys that did not have it keep their candidates, and the others keep
// their other candidate.
func TestAffinityDisruption(t *testing.T) {
	s, p, rnd := crowd(20), &Affinity{}, seeded(72)
	before, after := p.Build(s).(Finder), p.Build(away(s, 7, lb.Unhealthy)).(Finder)
	for range 5000 {
		f := flow(rnd)
		was, is := before.Candidates(nil, f), after.Candidates(nil, f)
		require.NotContains(t, is, 7)
		for _, i := range was {
			if i != 7 {
				require.Contains(t, is, i)
			}
		}
	}
}

// Two candidates balance the load much better than one.
func TestAffinityBalances(t *testing.T) {
	most := func(p lb.Policy) int {
		s, rnd := crowd(10), seeded(73)
		for i := range s.Hosts {
			s.Hosts[i].Live = newGauge()
		}
		return fill(p, s, 1000, rnd)
	}
	require.Less(t, most(&Affinity{}), 108)
	require.Greater(t, most(&Affinity{D: 1}), 112)
	require.Less(t, most(&Affinity{Gain: 6}), 115, "nor does a gain cost more than itself")
}
