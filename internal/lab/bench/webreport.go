package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"iter"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

const evaluationHead = `# Evaluation

This page compares web clusters on real kernels, with carom and with its alternatives. ` + "`%s`" + ` writes this document; it needs root, HAProxy and an idle machine. %s, %v

Unless a scenario says otherwise, each host serves eight requests at a time, and a request has its own connection. Its server sleeps for 100 ms on average. Requests start on schedule, even if earlier ones are slow. HAProxy runs on one more host, in TCP mode with ` + "`balance leastconn`" + `, and always knows the load. It splices downloads. carom has its default settings. *One queue for all* is calculated; no balancer can do much better.

`

const evaluationResults = `## Results

Most scenarios with a target run five times, and the tables show the medians. The summary takes a ratio within each run first, so it can differ from the ratio of two medians. The balancers alternate; with keep-alive or sites they run at the same time, on a cluster each. A request's *wait* is its response time without the server's own work. CPU time includes clients, servers and idle routers. Packets are those of all hosts and clients, including load notices. Only finished requests count, so overloaded hosts with DNS alone look faster and costlier than they are. Routers in user space have a cluster of their own, which idles on the same cores during the other runs. The scenarios are described below the tables.

`

const evaluationUserspace = `Routers in user space need spare processor time. On a busy machine, they fall further behind HAProxy.

`

const evaluationSites = `## Rented machines

Here each of three hosts has a subnet of its own, behind a source filter, so replies return through the entry host. Service times vary by half. *Without prices* is the policy ` + "`least-connections:price=ignore`. With `zipf:s=1.6`" + `, two thirds of the clients dial one host.

`

const evaluationTail = `## The simulator

` + "`go run ./examples/simulate FILE`" + ` runs the same requests, from ` + "`examples/simulate/scenarios/web-*.json`" + `; its curves are dashed. Its times are slightly shorter, since its timers are never late. It runs the routers' own code for load notices and for choosing hosts.

## Sources

1. Colajanni, Yu, Dias: *Analysis of task assignment policies in scalable distributed web-server systems*, IEEE TPDS 9(6), 1998.
2. Huston: *The resolvers we use*, APNIC Labs.
3. Alzoubi, Rabinovich, Spatscheck: *The anatomy of LDNS clusters*, WWW 2013.
4. Stenberg's test of getaddrinfo, 2005; RFC 3484, section 6, rule 9.
`

// An evaluation has all measurements of web clusters.
type evaluation struct {
	Command string
	Date    string
	Machine machine
	Studies []webStudy
}

func newEvaluation(studies []webStudy, short bool) *evaluation {
	r := newReport("web")
	command := "go run ./internal/lab/bench -web"
	if short {
		command += " -short"
	}
	return &evaluation{Command: command, Date: r.Time[:len(time.DateOnly)], Machine: r.Machine, Studies: studies}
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

// rewriteEvaluation writes the document again, from a saved evaluation.
func rewriteEvaluation(o *options) error {
	text, err := os.ReadFile(o.from)
	if err != nil {
		return err
	}
	var e evaluation
	if err := json.Unmarshal(text, &e); err != nil {
		return fmt.Errorf("%s: %w", o.from, err)
	}
	return e.write(o.out)
}

// write writes the document and its plots into a folder.
func (e *evaluation) write(out string) error {
	studies := e.Studies
	var b bytes.Buffer
	fmt.Fprintf(&b, evaluationHead, e.Command, e.Date, &e.Machine)
	panels, err := e.drawPanels()
	if err != nil {
		return err
	}
	if len(panels) > 0 {
		if err := chart.Save(filepath.Join(out, "evaluation.svg"), panels); err != nil {
			return err
		}
		b.WriteString("![Response times, throughput and waits with DNS alone, HAProxy and carom](evaluation.svg)\n\n")
	}
	b.WriteString("## Summary\n\n")
	targets := [][]string{{"target", "wanted", "median", "all runs", ""}}
	for i := range studies {
		targets = append(targets, studies[i].targets()...)
	}
	writeTable(&b, targets)
	b.WriteString(evaluationResults)
	names := []string{byDNS, byHAProxy, byCarom, byOneQueue}
	e.writeResults(&b, "median, ms", names, medianOf)
	e.writeResults(&b, "99th percentile, ms", names, p99Of)
	e.writeResults(&b, "99th percentile of the wait, ms", []string{byDNS, byHAProxy, byHTTPMode, byCarom, byOneQueue}, waitOf)
	e.writeUserspace(&b)
	e.writeCosts(&b)
	var atSites []webStudy
	for _, s := range studies {
		if s.Scenario.Sites > 0 {
			atSites = append(atSites, s)
		} else {
			s.describe(&b)
		}
	}
	writeSites(&b, atSites)
	b.WriteString(evaluationTail)
	return os.WriteFile(filepath.Join(out, "EVALUATION.md"), b.Bytes(), 0o644)
}

// targets returns the summary's rows: the study's targets for each cell, and those for the throughput beyond the limit.
func (s *webStudy) targets() (rows [][]string) {
	for _, c := range s.Cells {
		add := func(what string, limit float64, got samples) {
			if limit == 0 {
				return
			} else if len(got) == 0 {
				got = samples{math.NaN()} // not measured, and so not met
			}
			rows = append(rows, []string{
				s.label(c) + ": " + what, "≤ " + formatNumber(limit), formatNumber(got.median()),
				got.formatRange(), formatMet(got.median() <= limit),
			})
		}
		ratio := func(rival string, of func(sim.Result) float64) samples {
			return extract(c.results(byCarom), of).dividedBy(extract(c.results(rival), of))
		}
		if c.Scenario.Load > 1 {
			add("capacity ÷ served", 1.03, extract(c.Simulated[byOneQueue], servedOf).dividedBy(extract(c.Got[byCarom], servedOf)))
		}
		add("median ÷ HAProxy's", s.Targets.Median, ratio(byHAProxy, medianOf))
		add("99th percentile ÷ HAProxy's", s.Targets.P99, ratio(byHAProxy, p99Of))
		add("99th percentile of the wait ÷ HAProxy's", s.Targets.WaitP99, ratio(byHAProxy, waitOf))
		add("99th percentile ÷ that of DNS alone", s.Targets.P99OfDNS, ratio(byDNS, p99Of))
		add("90th percentile ÷ that of DNS alone", s.Targets.P90OfDNS, ratio(byDNS, p90Of))
		add("90th percentile ÷ that without prices", s.Targets.P90OfNoPrices, ratio(byNoPrices, p90Of))
		if c.Scenario.Unanswered != "" {
			add("99th percentile ÷ that by connections alone", s.Targets.P99OfDNS, ratio(byConns, p99Of))
		}
		if c.Scenario.Protocol == "HTTP/2" {
			withOwnLoad := extract(c.results(byOwnLoad), p99Of).dividedBy(extract(c.results(byDNS), p99Of))
			add("the same with Service.Load", s.Targets.P99OfDNS, withOwnLoad)
		}
		add("CPU ÷ HAProxy's", s.Targets.CPU, extract(c.Costs[byCarom], cpuOf).dividedBy(extract(c.Costs[byHAProxy], cpuOf)))
		beyondDNS := func(run cost) float64 { return run.Failed - c.cost(byDNS).Failed }
		add("share failed − that of DNS alone", s.Targets.FailedBeyondDNS, extract(c.Costs[byCarom], beyondDNS))
	}
	return rows
}

func (s samples) formatRange() string {
	return formatNumber(slices.Min(s)) + " to " + formatNumber(slices.Max(s))
}

// writeUserspace writes the table that compares the routers in user space with HAProxy.
func (e *evaluation) writeUserspace(b *bytes.Buffer) {
	lines := [][]string{{byTUN + " ÷ " + byHAProxy, "median", "in all runs", "99th percentile", "CPU"}}
	for s, c := range e.listedCells() {
		if !c.Scenario.Userspace {
			continue
		}
		ratio := func(of func(sim.Result) float64) samples {
			return extract(c.Got[byTUN], of).dividedBy(extract(c.Got[byHAProxy], of))
		}
		cpu := extract(c.Costs[byTUN], cpuOf).dividedBy(extract(c.Costs[byHAProxy], cpuOf))
		medians := ratio(medianOf)
		lines = append(lines, []string{
			s.label(c), formatNumber(medians.median()), medians.formatRange(), formatNumber(ratio(p99Of).median()), formatNumber(cpu.median()),
		})
	}
	if len(lines) > 1 {
		writeTable(b, lines)
		b.WriteString(evaluationUserspace)
	}
}

// cost returns the medians of a balancer's costs.
func (c *webCell) cost(balancer string) cost {
	median := func(of func(cost) float64) float64 { return extract(c.Costs[balancer], of).median() }
	return cost{
		CPU: median(cpuOf), Packets: median(func(c cost) float64 { return c.Packets }),
		Redirected: median(func(c cost) float64 { return c.Redirected }), Failed: median(func(c cost) float64 { return c.Failed }),
	}
}

// writeCosts writes the table of what a request costs.
func (e *evaluation) writeCosts(b *bytes.Buffer) {
	lines := [][]string{{"per request", "µs, DNS", "µs, HAProxy", "µs, carom", "packets, DNS", "packets, HAProxy", "packets, carom", "redirected"}}
	for s, c := range e.listedCells() {
		if isSimulatedOnly(c.Scenario) || runsAtOnce(c.Scenario) {
			continue
		}
		dns, central, carom := c.cost(byDNS), c.cost(byHAProxy), c.cost(byCarom)
		lines = append(lines, []string{
			s.label(c), formatNumber(dns.CPU), formatNumber(central.CPU), formatNumber(carom.CPU),
			formatNumber(dns.Packets), formatNumber(central.Packets), formatNumber(carom.Packets), formatNumber(carom.Redirected),
		})
	}
	writeTable(b, lines)
}

// writeSites writes the section of the studies that have sites.
func writeSites(b *bytes.Buffer, studies []webStudy) {
	if len(studies) == 0 {
		return
	}
	b.WriteString(evaluationSites)
	lines := [][]string{{"90th percentile, ms (redirected)"}}
	for _, w := range siteBalancers {
		lines[0] = append(lines[0], w.name)
	}
	for _, s := range studies {
		for _, c := range s.Cells {
			line := []string{s.label(c)}
			for _, w := range siteBalancers {
				p90 := extract(c.results(w.name), p90Of).median()
				line = append(line, fmt.Sprintf("%s (%.0f %%)", formatNumber(p90), 100*c.cost(w.name).Redirected))
			}
			lines = append(lines, line)
		}
	}
	writeTable(b, lines)
	for _, s := range studies {
		s.describe(b)
	}
}

// listedCells iterates over the cells that the tables show. One load is enough, since the plot has the others.
func (e *evaluation) listedCells() iter.Seq2[*webStudy, *webCell] {
	return func(yield func(*webStudy, *webCell) bool) {
		for i := range e.Studies {
			s := &e.Studies[i]
			for _, c := range s.Cells {
				isListed := c.Scenario.Failing == 0 && (!s.sweeps("load") || c.Scenario.Load == 0.9)
				if isListed && !yield(s, c) {
					return
				}
			}
		}
	}
}

// describe writes the study's paragraph.
func (s *webStudy) describe(b *bytes.Buffer) {
	fmt.Fprintf(b, "**%s.** %s", s.Title, s.Note)
	if c := s.Cells[0]; c.Scenario.Failing > 0 {
		fmt.Fprintf(b, " With DNS alone %.1f %% of the requests fail, with HAProxy %.1f %%, and with carom %.1f %%.",
			100*c.cost(byDNS).Failed, 100*c.cost(byHAProxy).Failed, 100*c.cost(byCarom).Failed)
		fmt.Fprintf(b, " If carom has a health check, %.1f %% fail.", 100*c.cost(byChecked).Failed)
	}
	b.WriteString("\n\n")
}

// writeResults writes a table of one figure for the cells that compare all these balancers.
func (e *evaluation) writeResults(b *bytes.Buffer, title string, names []string, of func(sim.Result) float64) {
	lines := [][]string{append([]string{title}, names...)}
	for s, c := range e.listedCells() {
		if slices.ContainsFunc(names, func(balancer string) bool { return len(c.results(balancer)) == 0 }) {
			continue
		}
		line := []string{s.label(c)}
		for _, balancer := range names {
			line = append(line, formatNumber(extract(c.results(balancer), of).median()))
		}
		lines = append(lines, line)
	}
	writeTable(b, lines)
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
