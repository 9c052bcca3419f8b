package catalogue

import (
	"container/heap"
	"context"
	"math"
	"math/rand/v2"
	"slices"
)

// A world is a scenario in progress.
type world struct {
	sc       Scenario
	now      float64
	events   events
	hosts    []host
	strategy strategy
	demand   []float64 // of each title, relative to the others
	sums     []float64 // of demand
	requests []int     // for each title, since the last plan
	waiting  map[place][]*viewer

	viewers, drift, entries, flows *rand.Rand // one for each use, so that all strategies get the same viewers

	result Result
	wait   float64
	served int
}

// A place is a title on a host.
type place struct{ host, title int }

// A viewer waits for a copy.
type viewer struct {
	came  float64
	stays float64
	entry int
	done  bool // served, or gone
}

const (
	hour = 60.0
	day  = 24 * hour
)

// Run simulates a scenario.
func Run(ctx context.Context, sc Scenario) (Result, error) {
	if err := sc.Validate(); err != nil {
		return Result{}, err
	}
	w := newWorld(sc)
	for n := 0; ; n++ {
		e := heap.Pop(&w.events).(event)
		if e.at > sc.Days*day {
			break
		}
		if n%(1<<14) == 0 && ctx.Err() != nil {
			return Result{}, ctx.Err()
		}
		w.now = e.at
		e.what()
	}
	return w.summarize(), nil
}

func newWorld(sc Scenario) *world {
	random := func(use uint64) *rand.Rand { return rand.New(rand.NewPCG(sc.Seed, use)) }
	w := &world{
		sc: sc, demand: make([]float64, sc.Titles), sums: make([]float64, sc.Titles), requests: make([]int, sc.Titles),
		waiting: map[place][]*viewer{}, viewers: random(1), drift: random(2), entries: random(3), flows: random(4),
	}
	for _, h := range sc.Hosts {
		for range h.Count {
			w.hosts = append(w.hosts, host{
				Host: h, number: len(w.hosts), titles: make([]titleState, sc.Titles), copying: none, reportAt: -w.entries.Float64() * sc.Report,
			})
		}
	}
	for v := range w.demand {
		w.demand[v] = math.Pow(float64(v+1), -sc.Zipf)
	}
	w.drift.Shuffle(sc.Titles, func(a, b int) { w.demand[a], w.demand[b] = w.demand[b], w.demand[a] })
	w.sumDemand()
	w.fill()
	w.strategy = strategies[sc.Strategy](w)
	w.after(0, w.arrive)
	w.every(hour, w.driftDemand)
	if w.strategy.plan != nil {
		w.every(w.strategy.every, w.strategy.plan)
	}
	return w
}

// fill puts each title on some host, as long as there is room.
func (w *world) fill() {
	for v := range w.demand {
		for k := range w.hosts {
			if h := &w.hosts[(v+k)%len(w.hosts)]; h.held < h.Room {
				h.titles[v].present = true
				h.held++
				break
			}
		}
	}
	for i := range w.hosts {
		w.hosts[i].announceTitles(0)
	}
}

func (w *world) after(d float64, what func()) { heap.Push(&w.events, event{w.now + d, what}) }

func (w *world) every(d float64, what func()) {
	w.after(d, func() { what(); w.every(d, what) })
}

func (w *world) sumDemand() {
	sum := 0.0
	for v, d := range w.demand {
		sum += d
		w.sums[v] = sum
	}
}

// driftDemand makes titles more or less popular.
func (w *world) driftDemand() {
	swap := func(a, b int) { w.demand[a], w.demand[b] = w.demand[b], w.demand[a] }
	for range int(w.sc.Drift * float64(w.sc.Titles)) {
		swap(w.drift.IntN(w.sc.Titles), w.drift.IntN(w.sc.Titles))
	}
	if w.drift.Float64() < w.sc.Hits/24 {
		swap(w.drift.IntN(w.sc.Titles), slices.Index(w.demand, slices.Max(w.demand)))
	}
	w.sumDemand()
}

// streams returns how many viewers all hosts can serve.
func (w *world) streams() (n int) {
	for i := range w.hosts {
		n += w.hosts[i].Streams
	}
	return n
}

// arrive lets a viewer dial a host and ask for a title.
func (w *world) arrive() {
	title, _ := slices.BinarySearch(w.sums, w.viewers.Float64()*w.sums[len(w.sums)-1])
	length := w.viewers.ExpFloat64() * w.sc.Session
	gap := w.viewers.ExpFloat64()
	entry := w.entries.IntN(len(w.hosts))
	rhythm := (1 + 0.5*math.Sin(2*math.Pi*w.now/day)) / 1.5
	w.after(gap*w.sc.Session/(w.sc.Load*float64(w.streams())*rhythm), w.arrive)

	w.requests[title]++
	if w.isMeasuring() {
		w.result.Viewers++
	}
	for i := range w.hosts {
		w.hosts[i].applyReports(w.now, w.sc.Report)
	}
	i := w.choose(entry, title)
	if i == none || w.hosts[i].free() <= 0 {
		w.countLost()
		return
	}
	h, v := &w.hosts[i], &viewer{came: w.now, stays: length, entry: entry}
	h.count(w.now, entry, 1)
	if h.titles[title].present {
		w.serve(h, title, v)
		return
	}
	w.waiting[place{i, title}] = append(w.waiting[place{i, title}], v)
	w.after(w.sc.Patience, func() {
		if !v.done {
			w.leave(h, v)
		}
	})
	w.fetch(h, title, true)
}

// leave removes a viewer who was not served.
func (w *world) leave(h *host, v *viewer) {
	v.done = true
	h.count(w.now, v.entry, -1)
	w.countLost()
}

func (w *world) isMeasuring() bool { return w.now >= w.sc.Warm*day }

func (w *world) countLost() {
	if w.isMeasuring() {
		w.result.Lost++
	}
}

// serve serves a viewer on a host that has the title.
func (w *world) serve(h *host, title int, v *viewer) {
	v.done = true
	t := &h.titles[title]
	t.viewers++
	t.used = w.now
	if w.strategy.used != nil {
		w.strategy.used(h, title)
	}
	if w.isMeasuring() {
		w.served++
		w.wait += w.now - v.came
	}
	w.after(v.stays, func() {
		t.viewers--
		h.count(w.now, v.entry, -1)
	})
}

// fetch makes a host copy a title, before others if somebody waits for it.
func (w *world) fetch(h *host, title int, first bool) {
	if h.titles[title].present || h.isFetching(title) {
		return
	}
	if first {
		h.queue = slices.Insert(h.queue, 0, title)
	} else {
		h.queue = append(h.queue, title)
	}
	w.startNextCopy(h)
}

// setCopyQueue makes a host copy titles one after another. It replaces earlier orders, except
// copies that viewers wait for.
func (w *world) setCopyQueue(i int, titles []int) {
	h := &w.hosts[i]
	h.queue = slices.DeleteFunc(h.queue, func(v int) bool { return len(w.waiting[place{i, v}]) == 0 })
	for _, v := range titles {
		w.fetch(h, v, false)
	}
}

// startNextCopy begins the next copy of a host.
func (w *world) startNextCopy(h *host) {
	if h.copying != none || len(h.queue) == 0 {
		return
	}
	h.copying, h.queue = h.queue[0], h.queue[1:]
	if w.isMeasuring() {
		w.result.Copies++
	}
	w.after(w.sc.Copy, func() { w.finishCopy(h) })
}

// finishCopy stores a title after its copy is complete, and serves viewers who waited for it.
func (w *world) finishCopy(h *host) {
	title := h.copying
	h.copying = none
	there := h.makeRoom()
	if there {
		h.titles[title] = titleState{present: true, used: w.now, worth: w.now}
		h.held++
		h.announceTitles(w.now + w.sc.Notice)
	}
	at := place{h.number, title}
	for _, v := range w.waiting[at] {
		switch {
		case v.done:
		case there:
			w.serve(h, title, v)
		default:
			w.leave(h, v)
		}
	}
	delete(w.waiting, at)
	w.startNextCopy(h)
}

func (w *world) summarize() Result {
	r := w.result
	r.Copies /= (w.sc.Days - w.sc.Warm) * 24
	r.MeanWait = w.wait * 60 / float64(max(w.served, 1))
	return r
}

// An event happens at a time.
type event struct {
	at   float64
	what func()
}

type events []event

func (e events) Len() int           { return len(e) }
func (e events) Less(i, j int) bool { return e[i].at < e[j].at }
func (e events) Swap(i, j int)      { e[i], e[j] = e[j], e[i] }
func (e *events) Push(x any)        { *e = append(*e, x.(event)) }
func (e *events) Pop() any {
	last := len(*e) - 1
	x := (*e)[last]
	*e = (*e)[:last]
	return x
}
