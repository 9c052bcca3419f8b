package command

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

const (
	// A host samples its state every historyStep, and keeps historySteps samples: ten minutes.
	historyStep  = 2 * time.Second
	historySteps = 300
)

// A course is the history of a host. All hosts number the steps in the same way. Null means unknown.
type course struct {
	Last        int64      `json:"last"` // the number of the last step since 1970
	Connections []*int     `json:"connections"`
	DecisionUS  []*float64 `json:"decision_us"` // mean time of a choice, in microseconds
}

// A history has the last minutes of a host.
type history struct {
	mu     sync.Mutex
	course course
	timing timing
}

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
func (h *history) add(now time.Time, connections int) {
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
	c.Connections = append(append(c.Connections, make([]*int, missed)...), &connections)
	c.DecisionUS = append(append(c.DecisionUS, make([]*float64, missed)...), h.timing.mean())
	c.Last = step
	c.Connections, c.DecisionUS = last(c.Connections, historySteps), last(c.DecisionUS, historySteps)
}

// last returns a copy of the last n values.
func last[T any](list []T, n int) []T { return append([]T(nil), list[max(0, len(list)-n):]...) }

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

type timeline struct {
	Connections []*int     `json:"connections"`
	DecisionUS  []*float64 `json:"decision_us"`
}

func (r *router) past(ctx context.Context, now time.Time) historyView {
	end := now.UnixNano() / int64(historyStep)
	view := historyView{
		Step: historyStep.Seconds(), Start: time.Unix(0, (end-historySteps+1)*int64(historyStep)).UTC(), Hosts: make(map[string]timeline),
	}
	for host, said := range askHistory.putAll(ctx, r, struct{}{}) {
		if said.err == nil {
			view.Hosts[host] = timeline{aligned(said.answer.Connections, end-said.answer.Last), aligned(said.answer.DecisionUS, end-said.answer.Last)}
		}
	}
	return view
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
