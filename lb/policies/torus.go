package policies

import (
	"math"
	"math/bits"
	"slices"
)

// torus finds the nearest of many sites on a square of 2^32 by 2^32 whose opposite sides
// meet. Coordinates are integers, so all entry hosts agree whatever their processor, and
// differences wrap around by themselves. A grid has several cells per site, and a list for
// each cell of the few sites that can be nearest to a point in it.
type torus struct {
	// sites are sorted by cell, row by row, so that neighbours in a row are neighbours in
	// memory.
	sites []coord
	first []int32    // by cell: index of its first site; one more at the end
	side  int        // cells in a row, and number of rows: a power of two
	shift int        // a coordinate that is shifted right by this many bits is its column or row
	near  []nearSite // the lists of all cells, one after the other
	list  []int32    // by cell: where its list begins in near; one more at the end
}

type coord struct{ x, y uint32 }

type nearSite struct {
	coord
	site int32
}

// newTorus gives each host as many sites as points says. It measures their regions only if needsSizes is set.
func newTorus(m members, points int, needsSizes bool) regions {
	var sites []coord
	var owner []int32
	for _, h := range m {
		n := numbers(h.id)
		for range points {
			sites = append(sites, coordOf(n.next()))
			owner = append(owner, h.host)
		}
	}
	t := &torus{sites: make([]coord, len(sites)), shift: 32 - columnBits(len(sites))}
	t.side = 1 << (32 - t.shift)
	g := regions{space: t, owner: make([]int32, len(sites))}
	next := t.countSites(sites)
	for i, s := range sites {
		c := t.cell(s)
		t.sites[next[c]] = s
		g.owner[next[c]] = owner[i]
		next[c]++
	}
	if len(sites) > 0 {
		t.buildLists()
	}
	if needsSizes {
		for i := range t.sites {
			g.size = append(g.size, t.area(i))
		}
	}
	return g
}

// columnBits returns the binary logarithm of the number of cells in a row. There are about four cells per site, or more.
// There are sixteen as long as their index fits the processor's cache, and then most lists have only one site.
func columnBits(sites int) int {
	const maxCachedSide = 256 // the index has four bytes for each cell, so 256 KiB
	root := math.Sqrt(float64(sites))
	side := max(1, 2*root, min(4*root, maxCachedSide))
	return bits.Len(uint(side) - 1)
}

// coordOf converts a random number to a point of the square.
func coordOf(p uint64) coord { return coord{uint32(p >> 32), uint32(p)} }

// countSites fills t.first, and returns a copy of it.
func (t *torus) countSites(sites []coord) []int32 {
	t.first = make([]int32, t.side*t.side+1)
	for _, s := range sites {
		t.first[t.cell(s)+1]++
	}
	for c := range t.first[1:] {
		t.first[c+1] += t.first[c]
	}
	return slices.Clone(t.first)
}

func (t *torus) cell(s coord) int { return t.column(s.y)*t.side + t.column(s.x) }

func (t *torus) column(x uint32) int { return int(x >> t.shift) }

// width returns the width of a cell.
func (t *torus) width() uint64 { return 1 << t.shift }

// nearest returns the site that is nearest to the point p.
func (t *torus) nearest(p uint64) int {
	to := coordOf(p)
	c := t.cell(to)
	list := t.near[t.list[c]:t.list[c+1]]
	best := list[0]
	if len(list) > 1 {
		dist := best.distance(to)
		for _, s := range list[1:] {
			if d := s.distance(to); d < dist {
				best = s
				dist = d
			}
		}
	}
	return int(best.site)
}

// distance returns the square of the distance, the shorter way around.
func (s coord) distance(to coord) uint64 {
	dx, dy := int64(int32(s.x-to.x)), int64(int32(s.y-to.y))
	return uint64(dx*dx + dy*dy)
}

// buildLists fills near. For each cell it lists those nearby sites that no other site beats
// everywhere in the cell.
func (t *torus) buildLists() {
	var around []nearSite
	for y := range t.side {
		for x := range t.side {
			t.list = append(t.list, int32(len(t.near)))
			low := coord{t.edge(x), t.edge(y)}
			high := coord{t.edge(x+1) - 1, t.edge(y+1) - 1}
			around = t.reachable(low, high, around[:0])
			for i := range around {
				beatsSite := func(other nearSite) bool { return other.beats(&around[i], low, high) }
				if !slices.ContainsFunc(around, beatsSite) {
					t.near = append(t.near, around[i])
				}
			}
		}
	}
	t.list = append(t.list, int32(len(t.near)))
}

// edge returns the first coordinate of a column. After the last column the first one
// follows.
func (t *torus) edge(column int) uint32 { return uint32(column << t.shift) }

// reachable lists the sites that may be nearest to some point of a cell. If the site
// nearest to the cell's middle is dist away, they are within dist plus twice the distance
// from the middle to a corner.
func (t *torus) reachable(low, high coord, list []nearSite) []nearSite {
	middle := coord{low.x + (high.x-low.x)/2, low.y + (high.y-low.y)/2}
	corner := math.Sqrt(float64(middle.distance(high)))
	for r := 2; ; r += 2 {
		list = t.around(middle, r, list[:0])
		least := uint64(math.MaxUint64)
		for _, s := range list {
			least = min(least, s.distance(middle))
		}
		radius := math.Sqrt(float64(least)) + 2*corner + 2 // the last 2 allows for rounding
		if t.coversAll(r) || radius <= float64(r)*float64(t.width()) {
			return slices.DeleteFunc(list, func(s nearSite) bool {
				return math.Sqrt(float64(s.distance(middle))) > radius
			})
		}
	}
}

// coversAll reports whether the cells up to r columns and rows away from any cell are the whole torus.
func (t *torus) coversAll(r int) bool { return 2*r+1 >= t.side }

// around lists the sites in the cells up to r columns and rows away from at's own cell.
func (t *torus) around(at coord, r int, list []nearSite) []nearSite {
	if t.coversAll(r) {
		return t.appendSites(list, 0, int32(len(t.sites)))
	}
	left, right := t.column(at.x)-r, t.column(at.x)+r+1
	for y := t.column(at.y) - r; y <= t.column(at.y)+r; y++ {
		row := ((y + t.side) % t.side) * t.side // the row's first cell
		list = t.appendSites(list, t.first[row+max(left, 0)], t.first[row+min(right, t.side)])
		// Columns beyond an edge continue at the opposite edge.
		if left < 0 {
			list = t.appendSites(list, t.first[row+left+t.side], t.first[row+t.side])
		}
		if right > t.side {
			list = t.appendSites(list, t.first[row], t.first[row+right-t.side])
		}
	}
	return list
}

func (t *torus) appendSites(list []nearSite, from, until int32) []nearSite {
	for i := from; i < until; i++ {
		list = append(list, nearSite{coord: t.sites[i], site: i})
	}
	return list
}

// beats reports whether s is nearer than o to all corners of a cell, and so to all its
// points, since the points that are nearer to s form a half plane. If sites are so far away
// that the other way around might be shorter for some points, it returns false.
func (s *nearSite) beats(o *nearSite, low, high coord) bool {
	const far = 1 << 29
	for _, corner := range [...]coord{low, {high.x, low.y}, {low.x, high.y}, high} {
		mine, theirs := s.distance(corner), o.distance(corner)
		if mine >= theirs || theirs > far*far {
			return false
		}
	}
	return true
}

// area returns the size of a site's region, of 2^64. It is a Voronoi cell: the whole
// square, cut by the bisectors towards the other sites, from the inside out, until the
// remaining sites are too far away to cut it.
func (t *torus) area(site int) uint64 {
	at := t.sites[site]
	region := square()
	for r := 0; ; r++ {
		// Visit the cells that are exactly r away: the top and bottom rows, and both ends of the rows between.
		for y := -r; y <= r; y++ {
			step := max(2*r, 1)
			if y == -r || y == r {
				step = 1
			}
			for x := -r; x <= r; x += step {
				region = t.cut(region, at, x, y)
			}
		}
		if float64(r)*float64(t.width()) >= 2*region.reach() {
			return uint64(min(region.area(), math.Nextafter(1<<64, 0)))
		}
	}
}

// cut cuts p by the sites of the cell that is x columns and y rows away from the cell of
// at. If that goes around the torus, it meets images of the same sites, which is correct.
func (t *torus) cut(p polygon, at coord, x, y int) polygon {
	x += t.column(at.x)
	y += t.column(at.y)
	turnsX, turnsY := floorDiv(x, t.side), floorDiv(y, t.side)
	column := x - turnsX*t.side
	row := y - turnsY*t.side
	cell := row*t.side + column
	for _, s := range t.sites[t.first[cell]:t.first[cell+1]] {
		towards := vector{
			float64(int64(s.x) - int64(at.x) + int64(turnsX)<<32),
			float64(int64(s.y) - int64(at.y) + int64(turnsY)<<32),
		}
		if towards != (vector{}) {
			p = p.clip(towards)
		}
	}
	return p
}

func floorDiv(a, b int) int {
	q := a / b
	if q*b > a {
		q--
	}
	return q
}
