package catalogue

import (
	"cmp"
	"math"
	"slices"
)

// greedy fills a matrix of titles and hosts by repeatedly adding the entry that serves most
// viewers.
type greedy struct {
	*world
	rate []float64 // of viewers in a minute, by title
	lazy bool      // delete only when room is needed
	all  bool      // also copy titles without expected viewers
}

func newGreedy(w *world) *greedy { return &greedy{world: w, rate: make([]float64, w.sc.Titles)} }

// bonus favours a title that the host already has, since it needs no copy.
const bonus = 1.3

func (g *greedy) plan() {
	g.updateRates(g.rate, hour, 0.5)
	gain := g.matrix()
	for i := range g.hosts {
		h := &g.hosts[i]
		var want []int
		for v := range h.titles {
			t, planned := &h.titles[v], gain[i][v] >= 0
			switch {
			case t.present && !planned && t.viewers == 0 && !g.lazy:
				*t = titleState{}
				h.held--
			case t.present && !planned:
				t.worth = g.rate[v] - math.MaxInt32 // before all others
			case t.present:
				t.worth = g.rate[v]
			case planned && (g.all || gain[i][v] >= 1):
				want = append(want, v)
			}
		}
		h.announceTitles(g.now + g.sc.Notice)
		slices.SortStableFunc(want, func(a, b int) int { return cmp.Compare(g.rate[b], g.rate[a]) })
		g.setCopyQueue(i, want)
	}
}

// matrix returns how many viewers of each title each host should serve, or -1 if it should
// not hold the title.
func (g *greedy) matrix() (gain [][]float64) {
	need := make([]float64, len(g.rate))
	for v, r := range g.rate {
		need[v] = r*g.sc.Session + math.Sqrt(r*g.sc.Session)
	}
	room, streams := make([]int, len(g.hosts)), make([]float64, len(g.hosts))
	for i := range g.hosts {
		room[i], streams[i] = g.hosts[i].Room, float64(g.hosts[i].Streams)
		gain = append(gain, slices.Repeat([]float64{-1}, len(g.rate)))
	}
	for {
		title, at, most := none, none, 1e-3
		for v, n := range need {
			for i := range g.hosts {
				if n == 0 || room[i] == 0 || gain[i][v] >= 0 {
					continue
				}
				serves := min(n, streams[i])
				if g.hosts[i].titles[v].present {
					serves *= bonus
				}
				if serves > most {
					title, at, most = v, i, serves
				}
			}
		}
		if title == none {
			return gain
		}
		got := min(need[title], streams[at])
		need[title] -= got
		streams[at] -= got
		room[at]--
		gain[at][title] = got
	}
}

// prefetch copies a title to an idle host before its holders are full.
func (g *greedy) prefetch(_ *host, title int) {
	free, best := 0, none
	for i := range g.hosts {
		h := &g.hosts[i]
		switch {
		case h.isFetching(title):
			return
		case h.titles[title].present:
			free += h.free()
		case h.copying == none && (best == none || h.free() > g.hosts[best].free()):
			best = i
		}
	}
	soon := 3*g.rate[title]*g.sc.Copy + 2 // viewers who come until the copy is complete, and some more
	if float64(free) <= soon && best != none && g.hosts[best].free() > 4 {
		g.fetch(&g.hosts[best], title, false)
	}
}
