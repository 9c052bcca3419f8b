package policies

import (
	"cmp"
	"math/bits"
	"slices"
)

// maxPoints limits the points of a host: more would not improve the balance noticeably.
const maxPoints = 10_000

// ring is the circle of consistent hashing (Karger and others, STOC 1997). It has 2^64 places,
// and its points are sorted by place. Since points are spread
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
	for _, h := range m {
		n := numbers(h.id)
		for range points {
			r.points = append(r.points, point{n.next(), h.host})
		}
	}
	r.index()
	return r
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

// arc returns the length of the part of the circle, out of 2^64, that belongs to point i. A
// single point has all of it, which is 0.
func (r *ring) arc(i int) uint64 {
	before := (i + len(r.points) - 1) % len(r.points)
	return r.points[i].place - r.points[before].place
}
