package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
)

// labRun is one run of the lab.
type labRun struct {
	ctx          context.Context
	o            *options
	report       *report
	measurements []*measurement
	all          *table // rows by forwarder
	aside        *table // rows that only carom has
	testbeds     []*testbed
}

// asideColumn is the only column of the table of aside.
const asideColumn = "carom's"

func runLab(ctx context.Context, o *options) (r *report, err error) {
	if err := lab.Available(); err != nil {
		return nil, err
	}
	l := &labRun{ctx: ctx, o: o, report: newReport("lab")}
	defer func() { err = errors.Join(err, l.close()) }()
	if err := l.build(); err != nil {
		return nil, err
	}
	l.selectMeasurements()
	l.tables()
	mapTargets := l.measureMaps()
	for round := range o.rounds {
		l.measureRound(round)
		l.flood(round)
	}
	userDuels := l.measureDuels(baselineDuels(userWorlds))
	l.stopUserRouters()
	duels := slices.Concat(l.measureDuels(comparisons), l.measureDuels(baselineDuels(caromWorlds)), userDuels, l.addedLatency())
	if ctx.Err() != nil {
		return nil, errors.New("interrupted")
	}
	l.report.Tables = slices.Insert(l.report.Tables, 0, l.results()...)
	l.report.Targets = slices.Concat(duels, mapTargets, labTargets(l.all, l.aside), userTargets(l.all))
	if o.only != "" || len(o.forwarders) > 0 {
		l.report.Targets = slices.DeleteFunc(l.report.Targets, func(t target) bool { return !t.Known })
	}
	return l.report, nil
}

// build creates a world for each selected forwarder that is installed.
func (l *labRun) build() error {
	for _, name := range l.o.forwarders {
		if !slices.ContainsFunc(forwarders, func(f forwarder) bool { return f.name == name }) {
			return fmt.Errorf("there is no forwarder %q", name)
		}
	}
	for i := range forwarders {
		f := &forwarders[i]
		if len(l.o.forwarders) > 0 && !slices.Contains(l.o.forwarders, f.name) || f.name == caromFlood && !listIncludes(l.o.only, "flood") {
			continue
		}
		if f.missing != nil {
			if why := f.missing(); why != "" {
				l.report.Notes = append(l.report.Notes, fmt.Sprintf("%s is missing: %s.", f.name, why))
				continue
			}
		}
		if err := l.addTestbed(f); err != nil {
			return err
		}
		if l.o.baseline != "" && slices.Contains(slices.Concat(caromWorlds, userWorlds), f.name) {
			old := *f
			old.name, old.baseline, old.aside = baselineOf(f.name), l.o.baseline, true
			if err := l.addTestbed(&old); err != nil {
				return err
			}
		}
	}
	return nil
}

func (l *labRun) addTestbed(f *forwarder) error {
	l.progress("building %s", f.name)
	w, err := newTestbed(l.ctx, f)
	if err != nil {
		return err
	}
	w.aside, w.threads = f.aside, l.o.threads
	l.testbeds = append(l.testbeds, w)
	return nil
}

// selectMeasurements selects the cells that the options ask for, if their programs are installed.
func (l *labRun) selectMeasurements() {
	missing := lacks("wrk")()
	for i := range measurements {
		c := &measurements[i]
		switch {
		case !listIncludes(l.o.only, c.name):
		case c.wrk && missing != "":
			l.report.Notes = append(l.report.Notes, fmt.Sprintf("%s is missing: %s.", c.rows[0], missing))
		default:
			l.measurements = append(l.measurements, c)
		}
	}
}

func (l *labRun) tables() {
	l.report.Notes = append(l.report.Notes,
		fmt.Sprintf("%d rounds of %v s each, every other one in the opposite order; medians, and ratios in targets are medians of the rounds' ratios. %d connections carry a transfer, %d are those of wrk, which has %d threads.",
			l.o.rounds, l.o.seconds, streams, wrkConnections, l.o.threads),
		fmt.Sprintf("Where a target is so near to 1 that few rounds do not tell it from noise, its two columns were measured %d times more, in turn; the targets are medians of these pairs' ratios, with confidence intervals of 95 %%.",
			l.o.pairs),
		"CPU is what the whole machine did meanwhile by /proc/stat, interrupts, client and server included: nothing else runs.",
		"Client, entry host and server share the machine's cores. Every connection is redirected, unless it is called local.")
	var rows, columns []string
	for _, c := range l.measurements {
		rows = append(rows, c.rows...)
	}
	for _, w := range l.testbeds {
		if !w.aside {
			columns = append(columns, w.name)
		}
	}
	l.all = newTable("", rows, columns)
	rows = nil
	if listIncludes(l.o.only, "flood") {
		rows = append(rows, floodRows...)
	}
	l.aside = newTable("carom", rows, []string{asideColumn})
}

// results returns the tables that have anything in them.
func (l *labRun) results() (tables []*table) {
	if len(l.measurements) > 0 {
		tables = append(tables, l.all.without(func(column string) bool { return l.testbed(column).user != nil }))
		if t := l.userTable(); t != nil {
			tables = append(tables, t)
		}
	}
	if len(l.aside.Rows) > 0 {
		tables = append(tables, l.aside)
	}
	return tables
}

// measureRound measures every cell in every world once.
func (l *labRun) measureRound(round int) {
	worlds := slices.Clone(l.testbeds)
	if round%2 == 1 {
		slices.Reverse(worlds)
	}
	for _, c := range l.measurements {
		for _, w := range worlds {
			if w.aside || c.udp && w.noUDP || w.user != nil && !c.isForUsers() || l.ctx.Err() != nil {
				continue
			}
			l.measure(l.all, round, c, w)
		}
	}
}

// A comparison is a target for the ratio of two forwarders in a row, which is close to 1: a minimum, or a maximum
// if less is better. Without a limit the ratio is only reported.
type comparison struct {
	cell, row, what, over string
	limit                 float64
	most                  bool
}

// Even plain routing loses against a direct connection if the client's processor does its work. So no target
// is set against one.
var comparisons = []comparison{
	{"upload", rowUpload, carom, nftables, 0.95, false},
	{"download", rowDownload, carom, nftables, 0.95, false},
	{"conn", rowHTTPConn, carom, nftables, 0.95, false},
	{"udp", rowUDP, carom, nftables, 0.97, false},
	{"upload1g", rowUploadCPU, carom, nftables, 1.1, true},
	{"conn", rowConnCPU, carom, nftables, 1.15, true},
	{"upload", rowUpload, carom, oneHop, 0.92, false},
	{"download", rowDownload, carom, oneHop, 0.92, false},
	{"http", rowHTTP, carom, oneHop, 0.95, false},
	{"upload", rowUpload, caromBack, oneHop, 0.8, false},
	{"download", rowDownload, caromBack, oneHop, 0.8, false},
	{"upload", rowUpload, caromLocal, direct, 0, false},
	{"download", rowDownload, caromLocal, direct, 0, false},
	{"http", rowHTTP, caromLocal, direct, 0, false},
	{"conn", rowHTTPConn, caromLocal, direct, 0, false},
	{"upload", rowUpload, caromRouted, routed, 0, false},
	{"download", rowDownload, caromRouted, routed, 0, false},
}

// measureDuels measures targets that need many pairs.
func (l *labRun) measureDuels(duels []comparison) (targets []target) {
	for _, d := range duels {
		t := l.alternate(d.cell, d.row, d.what, d.over)
		if t == nil {
			continue
		}
		judge := atLeast
		if d.most {
			judge = atMost
		}
		ratios := t.ratios(d.row, d.what, d.over)
		result := judge(fmt.Sprintf("%s: %s ÷ %s", d.row, d.what, d.over), ratios.median(), d.limit)
		if d.limit == 0 {
			result = reported(result.What, result.Value)
		}
		targets = append(targets, result.withInterval(ratios))
	}
	return targets
}

// alternate measures a row in several worlds in turn, each time in reverse order. It returns nil if the
// options leave any of it out.
func (l *labRun) alternate(name, row string, columns ...string) *table {
	var worlds []*testbed
	for _, column := range columns {
		worlds = append(worlds, l.testbed(column))
	}
	i := slices.IndexFunc(l.measurements, func(c *measurement) bool { return c.name == name })
	if i < 0 || slices.Contains(worlds, nil) || worlds[0].user != nil && !l.measurements[i].isForUsers() {
		return nil
	}
	t := newTable("", []string{row}, columns)
	for round := range l.o.pairs {
		for _, w := range worlds {
			if l.ctx.Err() == nil {
				l.measure(t, round, l.measurements[i], w)
			}
		}
		slices.Reverse(worlds)
	}
	return t
}

// addedLatency compares what carom and DNAT add to a round trip. Both add less than the machine's speed
// drifts, so only differences within one round mean anything.
func (l *labRun) addedLatency() (targets []target) {
	t := l.alternate("latency", rowP50, carom, direct, nftables)
	if t == nil {
		return nil
	}
	for _, column := range []string{carom, nftables} {
		added := t.ratios(rowP50, column, direct)
		for i, ratio := range added {
			added[i] = (ratio - 1) * t.samples(rowP50, direct)[i]
		}
		targets = append(targets, reported("latency added, p50, µs: "+column, added.median()).withInterval(added))
	}
	ratio := math.NaN()
	if targets[1].Value > 0 { // otherwise it is all noise
		ratio = targets[0].Value / targets[1].Value
	}
	return append(targets, atMost("latency added, p50, ÷ nftables DNAT's", ratio, 1.5))
}

// withInterval adds the confidence interval of the samples whose median is the target's value.
func (t target) withInterval(of samples) target {
	if low, high := of.confidenceInterval(); !math.IsNaN(low) {
		t.Got = fmt.Sprintf("%.3f (%.3f to %.3f)", t.Value, low, high)
	}
	return t
}

// measure runs a cell, and adds the values to the table if it has such rows.
func (l *labRun) measure(t *table, round int, c *measurement, w *testbed) {
	values, err := c.run(w, l.o.seconds)
	if err != nil {
		l.recordFailure(c.name, w, err)
		return
	}
	for i, v := range values {
		if slices.Contains(t.Rows, c.rows[i]) {
			t.add(c.rows[i], w.name, v)
		}
	}
	l.progress("round %d: %s, %s: %.4g", round+1, c.name, w.name, values)
	l.settle()
}

// settle gives the kernel time to clean up after a measurement. A short one leaves less.
func (l *labRun) settle() {
	select {
	case <-time.After(min(settleTime, time.Duration(l.o.seconds*float64(time.Second))/10)):
	case <-l.ctx.Done():
	}
}

const settleTime = 200 * time.Millisecond

func (l *labRun) recordFailure(what string, w *testbed, err error) {
	if l.ctx.Err() == nil {
		l.report.Failures = append(l.report.Failures, fmt.Sprintf("%s, %s: %v", what, w.name, err))
		l.progress("%s, %s failed: %v", what, w.name, err)
	}
}

func (l *labRun) progress(format string, args ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", args...)
}

func (l *labRun) close() error {
	var errs []error
	for _, w := range l.testbeds {
		errs = append(errs, w.close())
	}
	return errors.Join(errs...)
}

func (l *labRun) testbed(name string) *testbed {
	for _, w := range l.testbeds {
		if w.name == name {
			return w
		}
	}
	return nil
}
