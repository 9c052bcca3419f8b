package command

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/loadinfo"
)

const (
	// A host samples its state every historyStep, and keeps historySteps samples: ten minutes.
	historyStep  = 2 * time.Second
	historySteps = 300
)

// A course is the history of a host. All hosts number the steps in the same way.
type course struct {
	Last int64 `json:"last"` // the number of the last step since 1970
	timeline
}

// A timeline has one value of each kind for each step. Null means unknown.
type timeline struct {
	Connections []*int     `json:"connections"`
	Dialled     []*int     `json:"dialled"`     // the new connections of the step that were dialled at the host,
	Served      []*int     `json:"served"`      // and those that it has served
	DecisionUS  []*float64 `json:"decision_us"` // mean time of a choice, in microseconds
}

// A history has the last minutes of a host.
type history struct {
	mu      sync.Mutex
	course  course
	counted sample // at the last step
	// peers has what the other hosts have reported, by ID. So their curves outlive them and their routers.
	peers  map[string]*trace
	timing timing
}

// A sample is the state of a host, for all of its services together.
type sample struct {
	connections     int
	dialled, served uint64 // since the router started
}

// A trace has the connections of a peer, each at its step modulo historySteps.
type trace [historySteps]struct{ step, connections uint32 }

// timing sums up the durations of choices, and passes them on to a histogram.
type timing struct {
	prometheus.Observer
	count, nanos atomic.Uint64
}

// Observe implements prometheus.Observer.
func (t *timing) Observe(seconds float64) {
	t.count.Add(1)
	t.nanos.Add(uint64(seconds * 1e9))
	t.Observer.Observe(seconds)
}

// mean returns the mean since the last call, or nil if nothing was timed.
func (t *timing) mean() *float64 {
	count, nanos := t.count.Swap(0), t.nanos.Swap(0)
	if count == 0 {
		return nil
	}
	us := float64(nanos) / float64(count) / 1e3
	return &us
}

// add adds a sample. Steps without a sample are unknown.
func (h *history) add(now time.Time, s sample, members []loadinfo.Member) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c, step := &h.course, now.UnixNano()/int64(historyStep)
	if step <= c.Last {
		return
	}
	missed := min(step-c.Last-1, historySteps)
	if c.Last == 0 {
		missed = 0
	}
	c.Connections = extended(c.Connections, missed, &s.connections)
	c.Dialled = extended(c.Dialled, missed, growth(h.counted.dialled, s.dialled))
	c.Served = extended(c.Served, missed, growth(h.counted.served, s.served))
	c.DecisionUS = extended(c.DecisionUS, missed, h.timing.mean())
	c.Last, h.counted = step, s
	h.tracePeers(step, members)
}

// growth returns by how much a sum of counters has grown. It falls if a service is removed.
func growth(was, is uint64) *int { return new(int(is - min(was, is))) }

// extended returns a new list with the last historySteps values, after adding unknown ones and then x.
func extended[T any](list []*T, unknown int64, x *T) []*T {
	list = slices.Concat(list, make([]*T, unknown), []*T{x})
	return list[max(0, len(list)-historySteps):]
}

// tracePeers notes the connections of the peers that report, and forgets hosts that are no members any more.
func (h *history) tracePeers(step int64, members []loadinfo.Member) {
	peers := make(map[string]*trace, len(members))
	for i := range members {
		m := &members[i]
		if m.Local {
			continue
		}
		if peers[m.ID] = h.peers[m.ID]; peers[m.ID] == nil {
			peers[m.ID] = new(trace)
		}
		if m.State == loadinfo.Down || m.State == loadinfo.Stale {
			continue
		}
		at := &peers[m.ID][step%historySteps]
		at.step, at.connections = uint32(step), 0
		for _, service := range m.Services {
			at.connections += service.Conns
		}
	}
	h.peers = peers
}

// complete fills the gaps in the timelines, which end at a step, with what this host remembers of its peers.
func (h *history) complete(hosts map[string]timeline, end int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id, peer := range h.peers {
		if _, answered := hosts[id]; !answered {
			hosts[id] = new(course).upTo(end)
		}
		for i, known := range hosts[id].Connections {
			step := end - historySteps + 1 + int64(i)
			if at := peer[step%historySteps]; known == nil && at.step == uint32(step) {
				hosts[id].Connections[i] = new(int(at.connections))
			}
		}
	}
}

var askHistory = question[struct{}, course]{path: "/history", answer: func(r *router, _ context.Context, _ struct{}) (course, error) {
	r.history.mu.Lock()
	defer r.history.mu.Unlock()
	return r.history.course, nil // its values never change
}}

// A historyView is the history of the whole cluster.
type historyView struct {
	Step  float64             `json:"step_seconds"`
	Start time.Time           `json:"start"`
	Hosts map[string]timeline `json:"hosts"`
}

func (r *router) past(ctx context.Context, now time.Time) historyView {
	end := now.UnixNano() / int64(historyStep)
	view := historyView{
		Step: historyStep.Seconds(), Start: time.Unix(0, (end-historySteps+1)*int64(historyStep)).UTC(), Hosts: make(map[string]timeline),
	}
	for host, said := range askHistory.putAll(ctx, r, struct{}{}) {
		if said.err == nil {
			view.Hosts[host] = said.answer.upTo(end)
		}
	}
	r.history.complete(view.Hosts, end)
	return view
}

// upTo returns the historySteps steps that end with this one.
func (c *course) upTo(end int64) timeline {
	old := end - c.Last
	return timeline{aligned(c.Connections, old), aligned(c.Dialled, old), aligned(c.Served, old), aligned(c.DecisionUS, old)}
}

// aligned returns historySteps values up to now, from a list whose last value is old steps ago. old may be
// negative, since clocks may differ.
func aligned[T any](list []*T, old int64) []*T {
	all := make([]*T, historySteps)
	for i, x := range list {
		if at := int64(historySteps-len(list)+i) - old; at >= 0 && at < historySteps {
			all[at] = x
		}
	}
	return all
}
