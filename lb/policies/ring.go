package policies

import (
	"cmp"
	"math/bits"
	"slices"
)

// maxPoints limits the points of a host: more would not improve the balance noticeably.
const maxPoints = 10_000

// ring is the circle of consistent hashing (Karger and others, STOC 1997). It has 2^64 places, and is divided into
// equal buckets. Since points are spread evenly, the search for a key's successor is short if it begins at the key's
// bucket.
type ring struct {
	points []point // sorted by place
	first  []int32 // the index of the first point in or after each bucket, and finally the number of points
	shift  int     // a place that is shifted right by this many bits is its bucket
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
			r.points = append(r.points, point{place: n.next(), owner: h.host})
		}
	}
	r.index()
	return r
}

// index sorts the points into buckets, and within each bucket.
func (r *ring) index() {
	// There are at least as many buckets as points. Four times as many save most keys a second look, as long as the
	// buckets fit the processor's cache.
	const maxCachedBits = 16 // 256 KiB
	bucketBits := bits.Len(uint(len(r.points)))
	bucketBits = max(bucketBits, min(bucketBits+2, maxCachedBits))
	r.shift = 64 - bucketBits

	// This is a counting sort by bucket.
	r.first = make([]int32, (1<<bucketBits)+1)
	for _, p := range r.points {
		bucket := p.place >> r.shift
		r.first[bucket+1]++
	}
	for b := range r.first[1:] {
		r.first[b+1] += r.first[b]
	}
	next := slices.Clone(r.first)
	points := make([]point, len(r.points))
	for _, p := range r.points {
		bucket := p.place >> r.shift
		points[next[bucket]] = p
		next[bucket]++
	}
	for b := range r.first[1:] {
		inBucket := points[r.first[b]:r.first[b+1]]
		slices.SortFunc(inBucket, func(a, b point) int {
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
// single point has the whole circle, whose length overflows to 0.
func (r *ring) arc(i int) uint64 {
	before := (i + len(r.points) - 1) % len(r.points)
	return r.points[i].place - r.points[before].place
}
