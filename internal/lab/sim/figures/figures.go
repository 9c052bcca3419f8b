// Package figures checks the simulator, and with it the policies, against expected values that this module has not
// produced. They are in expected.go, and are only compared with the results. "simulate -check" runs the check.
//
// # Subjects
//
// Each figure's name begins with its subject:
//
//   - "maximum load" is the number of connections at the fullest host, after m connections that never end were placed on n
//     hosts with d choices each. The hosts are drawn uniformly, or own the regions of a ring or a torus (Byers,
//     Considine and Mitzenmacher, SPAA 2004).
//   - "consistent hashing" has the longest arc of a ring, and the share of keys that move when hosts leave Maglev's table.
//   - "queueing theory" has response times and queue lengths with exact counts.
//   - "one balancer" has response times if a single balancer sees only old reports (Mitzenmacher, "How Useful Is Old
//     Information?", and Dahlin, "Interpreting Stale Load Information", both IEEE TPDS 11, 2000).
//   - "all hosts balance" has the same for carom's situation, in which each host also knows its own count.
//
// In the names, n is the number of hosts, λ the load of each, and T the report period. A peer gets a redirect only if it
// has more than θ connections fewer than the entry host. Times are in units of the mean service time. queues.go
// defines the methods, such as "p2".
//
// # Where the expected values come from
//
// Those of "queueing theory" follow from formulas: 1/(1-λ) for random choice, and for two choices the limit of the
// supermarket model (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 1996). The longest arc of n
// points, times n, is the n-th harmonic number.
//
// All others were measured once by an independent simulation, which shares no code with this module and is not in it. For the
// maximum load it placed the connections one by one, in up to a few thousand trials. For response times it simulated
// Poisson arrivals and exponential service times at FIFO queues, for 10,000 to 100,000 units of time. For Maglev it removed
// hosts at random, 200 times.
//
// Some figures are for balancers that correct reports by what they have sent since. The
// simulated balancers then do the same. Package lb uses a better correction, the change of a
// live count.
package figures

import (
	"context"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// A Line is one expected figure, the measured value for each seed, and the verdict.
type Line struct {
	// Subject and What are the two parts of the figure's name.
	Subject, What string
	// Want is the figure, within Tolerance.
	Want, Tolerance string
	// Got has a value for each seed.
	Got []string
	// OK is true if all values are within the tolerance.
	OK bool
}

// String returns the line as a row of a table.
func (l Line) String() string {
	verdict := "ok"
	if !l.OK {
		verdict = "WRONG"
	}
	return fmt.Sprintf("%-18s %-56s want %s ± %s, got %s: %s",
		l.Subject, l.What, l.Want, l.Tolerance, strings.Join(l.Got, " | "), verdict)
}

// A check is an experiment and its expected results.
type check interface {
	// label describes it.
	label() string
	// scenarios returns all scenarios that run simulates.
	scenarios() []sim.Scenario
	// run runs the experiment for one seed.
	run(ctx context.Context, seed uint64) ([]float64, error)
	// compare compares the results with what is expected.
	compare(bySeed [][]float64) []Line
}

// Check runs the experiments whose label matches the pattern only, or all if only is nil,
// for the given number of seeds. It writes a line for each expected figure to w, in order,
// as soon as it is known, and returns the number of lines and how many were wrong. It
// reports progress like sim.Sweep.
func Check(ctx context.Context, w io.Writer, seeds int, only *regexp.Regexp, progress func(done float64)) (lines, wrong int, err error) {
	j := &collector{w: w, checks: checks(only), seeds: seeds, progress: progress}
	j.all = make([][][]float64, len(j.checks))
	j.left = make([]int, len(j.checks))
	for i := range j.checks {
		j.all[i] = make([][]float64, seeds)
		j.left[i] = seeds
	}
	err = sim.Each(ctx, len(j.checks)*seeds, func(ctx context.Context, n int) error {
		m, err := j.checks[n/seeds].run(ctx, uint64(n%seeds+1))
		if err == nil {
			err = j.done(n/seeds, n%seeds, m)
		}
		return err
	})
	return j.lines, j.wrong, err
}

// checks returns the checks whose label only matches.
func checks(only *regexp.Regexp) []check {
	return slices.DeleteFunc(all(), func(c check) bool { return only != nil && !only.MatchString(c.label()) })
}

func all() (list []check) {
	for _, j := range jobTables {
		list = append(list, j)
	}
	list = append(list, hashFigures()...)
	for _, t := range queueTables {
		list = append(list, t.checks()...)
	}
	return append(list, queueFigures()...)
}

// near accepts numbers that differ from the expected ones by at most a share or least,
// whichever is larger.
func near(subject, what string, want, share, least float64, got []float64) Line {
	tolerance := max(math.Abs(want)*share, least)
	l := Line{Subject: subject, What: what, Want: formatFigure(want), Tolerance: formatFigure(tolerance), OK: true}
	for _, x := range got {
		l.Got = append(l.Got, formatFigure(x))
		l.OK = l.OK && math.Abs(x-want) <= tolerance
	}
	return l
}

// formatFigure formats a number for people.
func formatFigure(x float64) string {
	switch {
	case math.Abs(x) >= 10:
		return fmt.Sprintf("%.1f", x)
	case math.Abs(x) >= 1:
		return fmt.Sprintf("%.2f", x)
	}
	return fmt.Sprintf("%.3f", x)
}
