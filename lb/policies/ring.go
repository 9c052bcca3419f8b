package policies

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/carom-dpr/carom/lb"
)

// Ring is consistent hashing. Each host has a number of points on a circle. A key
// belongs to the host whose point comes next, clockwise. Use it by pointer: it keeps its
// points until hosts or weights change.
//
// Source: Karger and others, "Consistent Hashing and Random Trees", STOC 1997; several
// points for each host: Stoica and others, "Chord", SIGCOMM 2001.
//
// Use it if keys should stay when hosts come and go: if a host goes, only its own keys
// move. [BoundedLoad] and [Affinity] build on it.
//
// [Maglev] has more even shares: on a ring of a thousand hosts the fullest has 6.8 times
// the average with 1 point for each host, 2.4 times with 10, 1.4 with 100 and 1.1 with
// 1000. If some keys are popular, policies that know loads do better.
type Ring struct {
	// Points is the number of points of a host with the greatest weight; others have fewer
	// in proportion, at least one. 0 means 100. A point takes about 16 bytes.
	Points int
	// By says what is hashed. The default is ByConn.
	By Key

	kept cache[*ring]
}

// ringPoints keeps the standard deviation of hosts' shares at 10 %.
const ringPoints = 100

// maxPoints limits the points of a host: more would not improve the balance noticeably.
const maxPoints = 10_000

// Build implements [lb.Policy].
func (p *Ring) Build(s *lb.Snapshot) lb.Picker {
	points := pointsOr(p.Points, ringPoints)
	r := p.kept.get(membersOf(s), func(m members) *ring { return newRing(m, points) })
	return &placed{r, p.By, s.Self()}
}

func pointsOr(points, def int) int {
	if points <= 0 {
		return def
	}
	return min(points, maxPoints)
}

// ring is a circle of 2^64 places, with points sorted by place. Since points are spread
// evenly, a key's successor is found by its high bits: the buckets divide the circle
// evenly, and first has the first point in or after each, and finally the number of points.
// There are at least as many buckets as points. Four times as many save most keys a second
// look, as long as they fit a cache (2^16 of them take 256 KiB).
type ring struct {
	points []point
	first  []int32
	shift  int
}

type point struct {
	place uint64
	owner int32
}

func newRing(m members, points int) *ring {
	r := new(ring)
	for _, h := range m.list {
		n := numbers(h.id)
		for range pointsOf(h.weight, m.heaviest, points) {
			r.points = append(r.points, point{n.next(), h.host})
		}
	}
	r.index()
	return r
}

// pointsOf returns how many points a host has, rounded to the nearest number.
func pointsOf(weight, heaviest uint16, points int) int {
	return max(1, (2*int(weight)*points+int(heaviest))/(2*int(heaviest)))
}

// index sorts the points into buckets, and within each bucket.
func (r *ring) index() {
	width := bits.Len(uint(len(r.points)))
	width = max(width, min(width+2, 16))
	r.shift = 64 - width
	r.first = make([]int32, 1<<width+1)
	for i := range r.points {
		r.first[r.points[i].place>>r.shift+1]++
	}
	for b := range r.first[1:] {
		r.first[b+1] += r.first[b]
	}
	next, points := slices.Clone(r.first), make([]point, len(r.points))
	for _, p := range r.points {
		at := &next[p.place>>r.shift]
		points[*at] = p
		*at++
	}
	for b := range r.first[1:] {
		slices.SortFunc(points[r.first[b]:r.first[b+1]], func(a, b point) int {
			return cmp.Or(cmp.Compare(a.place, b.place), cmp.Compare(a.owner, b.owner))
		})
	}
	r.points = points
}

// next returns the point at x or the next one after it, going around. There must be at
// least one.
func (r *ring) next(x uint64) int {
	i := int(r.first[x>>r.shift])
	for ; i < len(r.points); i++ {
		if r.points[i].place >= x {
			return i
		}
	}
	return 0
}

func (r *ring) place(key uint64) int {
	if len(r.points) == 0 {
		return -1
	}
	return int(r.points[r.next(scramble(key))].owner)
}

// arc returns the length of the part of the circle, out of 2^64, that belongs to point i. A
// single point has all of it, which is 0.
func (r *ring) arc(i int) uint64 {
	before := (i + len(r.points) - 1) % len(r.points)
	return r.points[i].place - r.points[before].place
}
