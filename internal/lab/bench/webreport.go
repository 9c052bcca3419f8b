package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

// webNotes say how all web clusters are measured.
var webNotes = []string{
	"Unless a scenario says otherwise, each host serves eight requests at a time, and a request has its own connection. " +
		"Its server sleeps for 100 ms on average. Requests start on schedule, even if earlier ones are slow.",
	"HAProxy runs on one more host, in TCP mode with `balance leastconn`, and always knows the load. It splices downloads. " +
		"carom has its default settings. *Without prices* is the policy `least-connections:price=ignore`, and *by connections alone* " +
		"is `least-connections:count=open`. *One queue for all* is calculated; no balancer can do much better.",
	"Tables show the medians of a scenario's runs, and comparisons take a ratio within each run first. " +
		"The balancers alternate; with keep-alive or sites they run at the same time, on a cluster each. " +
		"Routers in user space have a cluster of their own, which idles on the same cores during the other runs.",
	"A request's *wait* is its response time without the server's own work. CPU time includes clients, servers and idle routers. " +
		"Only finished requests count, so overloaded hosts with DNS alone look faster and costlier than they are.",
	"At sites, each of three hosts has a subnet of its own, behind a source filter, so replies return through the entry host. " +
		"Service times vary by half there. With `zipf:s=1.6`, two thirds of the clients dial one host.",
	"Numbers in brackets name the sources in docs/PERFORMANCE.md.",
}

// webColumns are all balancers, in the order of the tables.
var webColumns = []string{byDNS, byHAProxy, byHTTPMode, byCarom, byTUN, byConns, byNoPrices, byChecked, byOneQueue}

// An evaluation has all measurements of web clusters.
type evaluation struct {
	Command string
	Date    string
	Machine machine
	Studies []webStudy
}

func newEvaluation(studies []webStudy) *evaluation {
	return &evaluation{
		Command: "go run ./internal/lab/bench -web",
		Date:    time.Now().UTC().Format(time.DateOnly),
		Machine: thisMachine(),
		Studies: studies,
	}
}

// save writes the evaluation to a file, if a name is given.
func (e *evaluation) save(file string) error {
	if file == "" {
		return nil
	}
	text, err := json.Marshal(e)
	if err != nil {
		return err
	}
	return os.WriteFile(file, text, 0o644)
}

// readEvaluation joins the saved evaluations that match a pattern. The machine and the date are those of the last one.
// A row may be in only one of them: ratios are taken within a run, and two runs may have had other balancers or settings.
func readEvaluation(pattern string) (*evaluation, error) {
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		return nil, fmt.Errorf("-from %q: there is no such file", pattern)
	}
	var e evaluation
	fileOf := map[string]string{} // by row
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		var part evaluation
		if err := json.Unmarshal(text, &part); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		e.Command = part.Command
		e.Date = part.Date
		e.Machine = part.Machine
		for _, s := range part.Studies {
			for _, c := range s.Cells {
				row := s.label(c)
				if other, isTaken := fileOf[row]; isTaken {
					return nil, fmt.Errorf("-from %q: both %s and %s have the row %q: choose files that do not overlap", pattern, other, file, row)
				}
				fileOf[row] = file
			}
			if i := slices.IndexFunc(e.Studies, func(other webStudy) bool { return other.Name == s.Name }); i >= 0 {
				e.Studies[i].Cells = append(e.Studies[i].Cells, s.Cells...)
			} else {
				e.Studies = append(e.Studies, s)
			}
		}
	}
	slices.SortFunc(e.Studies, func(a, b webStudy) int { return cmp.Compare(a.Name, b.Name) })
	return &e, nil
}

// write writes the report as Markdown. If a folder is given, the picture goes there.
func (e *evaluation) write(w io.Writer, folder string) error {
	if err := e.report().write(w); err != nil || folder == "" {
		return err
	}
	panels, err := e.drawPanels()
	if err != nil || len(panels) == 0 {
		return err
	}
	return chart.Save(filepath.Join(folder, "evaluation.svg"), panels)
}

// report returns all figures of all scenarios and balancers.
func (e *evaluation) report() *report {
	r := &report{Command: e.Command, Time: e.Date, Machine: e.Machine, Notes: slices.Clone(webNotes)}
	for _, s := range e.Studies {
		r.Notes = append(r.Notes, fmt.Sprintf("**%s.** %s", s.Title, s.Note))
	}
	median, p99 := e.tabulate("median, ms", results(medianOf)), e.tabulate("99th percentile, ms", results(p99Of))
	cpu := e.tabulate("CPU per request, µs", ownCosts(cpuOf))
	r.Tables = []*table{
		median,
		e.tabulate("90th percentile, ms", results(p90Of)),
		p99,
		e.tabulate("99th percentile of the wait, ms", results(waitOf)),
		e.tabulate("served ÷ capacity", results(servedOf)),
		cpu,
		e.tabulate("redirected, %", costs(func(c cost) float64 { return 100 * c.Redirected })),
		e.tabulate("failed, %", costs(func(c cost) float64 { return 100 * c.Failed })),
	}
	for _, t := range []*table{median, p99, cpu} {
		for _, row := range t.Rows {
			for _, column := range []string{byCarom, byTUN} {
				r.addEstimate(fmt.Sprintf("%s: %s: %s ÷ %s", row, t.Title, column, byHAProxy), t.ratios(row, column, byHAProxy))
			}
		}
	}
	return r
}

// A webFigure returns one value for each run of a cell with a balancer.
type webFigure func(c *webCell, balancer string) samples

func results(of func(sim.Result) float64) webFigure {
	return func(c *webCell, balancer string) samples { return extract(c.results(balancer), of) }
}

func costs(of func(cost) float64) webFigure {
	return func(c *webCell, balancer string) samples { return extract(c.Costs[balancer], of) }
}

// ownCosts is like costs, but has no values if the balancers have run at the same time.
func ownCosts(of func(cost) float64) webFigure {
	return func(c *webCell, balancer string) samples {
		if runsAtOnce(c.Scenario) {
			return nil
		}
		return extract(c.Costs[balancer], of)
	}
}

// tabulate returns the table of a figure. It has no empty rows or columns.
func (e *evaluation) tabulate(title string, figure webFigure) *table {
	t := newTable(title, nil, webColumns)
	hasSamples := map[string]bool{}
	for _, s := range e.Studies {
		for _, c := range s.Cells {
			var row []samples
			for _, balancer := range webColumns {
				got := figure(c, balancer)
				row = append(row, got)
				hasSamples[balancer] = hasSamples[balancer] || len(got) > 0
			}
			if len(slices.Concat(row...)) > 0 {
				t.addRow(s.label(c), row...)
			}
		}
	}
	return t.without(func(balancer string) bool { return !hasSamples[balancer] })
}

// label returns the study's title, and the values in which a cell differs from its others.
func (s *webStudy) label(c *webCell) string {
	label := s.Title
	for _, a := range s.Sweep {
		switch value := c.Scenario.Get(a.Field); a.Field {
		case "seed":
		case "hosts", "load":
			label += ", " + value + " " + a.Field
		default:
			label += ", " + value
		}
	}
	return label
}
