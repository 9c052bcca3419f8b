package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/carom-dpr/carom/internal/sim"
)

const evaluationHead = `# Evaluation

Web clusters on real kernels, with carom and with its alternatives. ` + "`%s`" + ` writes this document; it needs root, HAProxy and an idle machine. %s, %v

Each host serves eight requests at a time. A request has its own connection, and its server sleeps for 100 ms on average. Requests start on schedule, even if earlier ones are slow. HAProxy runs on one more host, with ` + "`balance leastconn`" + `, and always knows the load. carom learns it every 500 ms, which worsens the median unless hosts serve many requests at a time. One queue for all is calculated, and close to the best possible.

`

const evaluationResults = `## Results

CPU time includes clients, servers and idle routers. The scenarios are described below the tables.

`

const evaluationTail = `## The simulator

` + "`go run ./examples/simulate FILE`" + ` runs the same requests, from ` + "`examples/simulate/scenarios/web-*.json`" + `; its curves are dashed. Its times are slightly shorter, since it has no network delays or late timers, and its routers notice at once when a connection ends. Its hosts also report at other moments, which moves the median by a few per cent.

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
	command := "go run ./internal/bench -web"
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
	var targets []target
	for i := range studies {
		targets = append(targets, studies[i].targets()...)
	}
	if len(targets) > 0 {
		b.WriteString("## Summary\n\n")
		writeTargets(&b, targets)
	}
	b.WriteString(evaluationResults)
	ways := []string{byDNS, byBalancer, byCarom, byOneQueue}
	e.writeResults(&b, "median, ms", ways, responseTimes(medianOf))
	e.writeResults(&b, "99th percentile, ms", ways, responseTimes(p99Of))
	e.writeResults(&b, "CPU per request, µs", ways[:3], func(c *webCell, way string) samples { return c.CPU[way] })
	for i := range studies {
		if err := studies[i].describe(&b, out); err != nil {
			return err
		}
	}
	b.WriteString(evaluationTail)
	return os.WriteFile(filepath.Join(out, "EVALUATION.md"), b.Bytes(), 0o644)
}

// targets returns the targets: for cells with several seeds, which are near the limit, and for the
// throughput beyond it.
func (s *webStudy) targets() (targets []target) {
	for _, c := range s.Cells {
		switch {
		case c.Scenario.Load > 1:
			served := figures(c.Got[byCarom], servedOf).median() / figures(c.Simulated[byOneQueue], servedOf).median()
			targets = append(targets, atLeast(fmt.Sprintf("Load %g, %d hosts: served ÷ capacity", c.Scenario.Load, c.Scenario.Hosts), served, 0.97))
		case s.sweeps("seed"):
			ratio := func(over string, of func(sim.Result) float64) float64 {
				return ratios(figures(c.Got[byCarom], of), figures(c.Got[over], of))
			}
			what := s.Title + ": "
			targets = append(targets,
				atMost(what+"99th percentile ÷ round-robin DNS's", ratio(byDNS, p99Of), 0.5),
				atMost(what+"median ÷ HAProxy's", ratio(byBalancer, medianOf), 1.15),
				atMost(what+"99th percentile ÷ HAProxy's", ratio(byBalancer, p99Of), 1.15),
				atMost(what+"CPU for a request ÷ HAProxy's", ratios(c.CPU[byCarom], c.CPU[byBalancer]), 1),
			)
		}
	}
	return targets
}

// ratios returns the median of the rounds' ratios.
func ratios(is, base samples) float64 {
	t := newTable("", []string{""}, []string{"is", "base"})
	t.Samples[0][0], t.Samples[0][1] = is, base
	return t.ratio("", "is", "base")
}

// describe writes the study's paragraph, and if the load is swept a plot into the folder.
func (s *webStudy) describe(b *bytes.Buffer, out string) error {
	fmt.Fprintf(b, "**%s.** %s\n\n", s.Title, s.Note)
	if !s.sweeps("load") {
		return nil
	}
	file := "evaluation-" + s.Name + ".svg"
	fmt.Fprintf(b, "![Response time and throughput against the load](%s)\n\n", file)
	return s.plot(out, file)
}

// writeResults writes a table of one figure for all studies. One load is enough, since the plot has
// the others.
func (e *evaluation) writeResults(b *bytes.Buffer, title string, ways []string, of func(*webCell, string) samples) {
	lines := [][]string{append([]string{title}, ways...)}
	for _, s := range e.Studies {
		for _, c := range s.Cells {
			if s.sweeps("load") && c.Scenario.Load != 0.9 {
				continue
			}
			line := []string{s.label(c)}
			for _, way := range ways {
				line = append(line, figure(of(c, way).median()))
			}
			lines = append(lines, line)
		}
	}
	writeLines(b, lines)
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

// responseTimes selects the measured times or, for the single queue, the calculated ones.
func responseTimes(of func(sim.Result) float64) func(*webCell, string) samples {
	return func(c *webCell, way string) samples {
		if way == byOneQueue {
			return figures(c.Simulated[way], of)
		}
		return figures(c.Got[way], of)
	}
}
