package figures

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// A method is a way to choose that the figures cover.
type method struct {
	policy     string
	routers    int // 0: hosts choose for themselves
	correction string
	tolerance  float64 // of the mean
	share      float64 // of the share redirected; 0 means 0.015
	herds      bool    // many balancers send to the same host
}

// methods are the columns of the tables. Their tolerances come with the figures.
var methods = map[string]method{
	// One dispatcher that sees only the table.
	"random":        {policy: "random", routers: 1, correction: "none", tolerance: 0.03},
	"d=2":           {policy: "power-of-d:d=2,gain=1", routers: 1, correction: "none", tolerance: 0.02},
	"d=3":           {policy: "power-of-d:d=3,gain=1", routers: 1, correction: "none", tolerance: 0.02},
	"shortest":      {policy: "least-connections:max-age=24h", routers: 1, correction: "none", tolerance: 0.05},
	"Basic LI":      {policy: "basic-li", routers: 1, correction: "none", tolerance: 0.02},
	"Aggressive LI": {policy: "aggressive-li", routers: 1, correction: "none", tolerance: 0.02},
	"record-insert": {policy: "least-connections:max-age=24h", routers: 1, correction: "sent", tolerance: 0.02},
	// Hosts that know their own count.
	"no redirect": {policy: "stay", correction: "none", tolerance: 0.03},
	"low":         {policy: "least-connections:max-age=24h,gain={gain}", correction: "none", tolerance: 0.04, herds: true},
	"low+inc":     {policy: "least-connections:max-age=24h,gain={gain}", correction: "sent", tolerance: 0.04, herds: true},
	"p2":          {policy: "power-of-d:gain={gain}", correction: "sent", tolerance: 0.03},
	// In the figures' simulation, the two other hosts may be the same one, which with ten
	// hosts happens once in nine times. Simulated like that, the shares agree to 0.001.
	// Package lb draws two different ones, and redirects up to 0.019 more.
	"p3": {policy: "power-of-d:d=3,gain={gain}", correction: "sent", tolerance: 0.03, share: 0.025},
}

// withGain returns the method with a minimum gain for redirects.
func (m method) withGain(gain int) method {
	m.policy = strings.ReplaceAll(m.policy, "{gain}", fmt.Sprint(gain))
	return m
}

// scenario simulates in the same way as the figures: all hosts report at the same moments,
// and any gain is enough, unless withGain has set another.
func (m method) scenario(hosts int, load, period float64) sim.Scenario {
	sc := sim.Scenario{
		Hosts: hosts, Routers: m.routers, Policy: m.withGain(1).policy, Load: load, Correction: m.correction,
		Period: period, Sync: true, View: "shared", Length: length(hosts, period),
	}
	if m.herds && hosts >= 100 && period >= 5 {
		sc.Length *= 5 // at 8000, seeds differ by 2 % (one standard deviation)
	}
	if m.policy == "stay" || m.policy == "random" {
		sc.Period, sc.Length = 0, 2e6/float64(hosts)/(1-load)/(1-load)/20 // loads of single queues change slowly
	}
	return sc
}

// length returns how long to simulate. The longer the period, the longer it takes to
// average out the waves that it causes. With very short periods, results differ between
// seeds mostly because of the number of connections, and tolerances are small.
func length(hosts int, period float64) float64 {
	switch {
	case hosts >= 100 && period > 0 && period < 0.5:
		return 5000
	case hosts >= 100 && period < 5:
		return 3000
	case hosts >= 100:
		return 8000
	case period > 0 && period < 0.5:
		return 20_000
	case period < 5:
		return 40_000
	}
	return 60_000
}

// checks returns one check for each cell.
func (t queueTable) checks() (list []check) {
	for _, row := range t.rows {
		cells := strings.Fields(row.cells)
		if len(cells) != len(t.columns) {
			panic(fmt.Sprintf("figures: %s: %d cells for %d columns: %s", t.subject, len(cells), len(t.columns), row.cells))
		}
		for i, column := range t.columns {
			if cells[i] == "-" {
				continue
			}
			list = append(list, t.cell(row, column, cells[i]))
		}
	}
	return list
}

func (t queueTable) cell(row queueRow, column, text string) queueCheck {
	name, gain := column, 1
	if threshold, is := strings.CutPrefix(column, "θ="); is {
		theta, _ := strconv.Atoi(threshold)
		gain = theta + 1 // the figures ask for more than theta
		name = row.method
	}
	m, known := methods[name]
	if !known {
		panic("figures: there is no method " + name)
	}
	sc := m.withGain(gain).scenario(t.hosts, t.load, row.period)
	if t.edit != nil {
		t.edit(&sc)
	}
	what := fmt.Sprintf("n=%d λ=%g T=%g %s%s", t.hosts, t.load, row.period, name, t.note)
	if name != column {
		what += " " + column
	}
	mean, p99, share := parseCell(text)
	want := expected{t.subject, []value{
		{what + ": mean response time", mean, m.tolerance, 0.005},
		{what + ": p99 response time", p99, 2 * m.tolerance, 0.1},
		{what + ": share redirected", share, 0, cmp.Or(m.share, 0.015)},
	}}
	values := func(r []sim.Result) []float64 { return []float64{r[0].Mean, r[0].P99, r[0].Share} }
	return queueCheck{derivedCheck{want, experiment{[]sim.Scenario{sc}, values}}, what}
}

// parseCell parses a mean, followed by the 99th percentile in brackets or the share
// redirected after a slash, if the table has them. Missing values are NaN.
func parseCell(text string) (mean, p99, share float64) {
	number := func(s string) float64 {
		if s == "" {
			return math.NaN()
		}
		x, err := strconv.ParseFloat(s, 64)
		if err != nil {
			panic("figures: " + text + ": " + err.Error())
		}
		return x
	}
	text, tail, _ := strings.Cut(strings.TrimSuffix(text, "]"), "[")
	text, part, _ := strings.Cut(text, "/")
	return number(text), number(tail), number(part)
}

// A queueCheck is a cell of a table: a scenario and its expected response times.
type queueCheck struct {
	derivedCheck
	what string
}

func (q queueCheck) label() string { return q.subject + " " + q.what }

// expected are numbers on one subject, which the values of one experiment must match.
type expected struct {
	subject string
	values  []value
}

type value struct {
	what                   string
	want, tolerance, least float64 // want is NaN if no figure is known
}

func (v expected) label() string { return v.subject + " " + v.values[0].what }

func (v expected) compare(bySeed [][]float64) (lines []Line) {
	for i, e := range v.values {
		if math.IsNaN(e.want) {
			continue
		}
		var got []float64
		for _, values := range bySeed {
			got = append(got, values[i])
		}
		lines = append(lines, near(v.subject, e.what, e.want, e.tolerance, e.least, got))
	}
	return lines
}

// A derivedCheck compares values that it derives from the results of scenarios.
type derivedCheck struct {
	expected
	of experiment
}

func (d derivedCheck) scenarios() []sim.Scenario { return d.of.scenarios }

func (d derivedCheck) run(ctx context.Context, seed uint64) ([]float64, error) {
	var results []sim.Result
	for _, sc := range d.of.scenarios {
		sc.Seed += seed
		r, err := sim.Run(ctx, sc, nil)
		if err != nil {
			return nil, err
		}
		results = append(results, r)
	}
	return d.of.values(results), nil
}

// A hashCheck compares values that it gets from a policy directly, without a scenario.
type hashCheck struct {
	expected
	of func(ctx context.Context, seed uint64) ([]float64, error)
}

func (hashCheck) scenarios() []sim.Scenario { return nil }

func (h hashCheck) run(ctx context.Context, seed uint64) ([]float64, error) {
	return h.of(ctx, seed)
}
