// Package figures checks the simulator, and with it the policies, against figures from
// other sources: the literature, formulas, and an independent program. The expected figures
// are in separate tables and are only compared with the results.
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
	// Source is where the figure comes from, What describes it.
	Source, What string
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
	return fmt.Sprintf("%-9s %-44s want %s ± %s, got %s: %s",
		l.Source, l.What, l.Want, l.Tolerance, strings.Join(l.Got, " | "), verdict)
}

// A check is an experiment and its expected results.
type check interface {
	// label describes it.
	label() string
	// scenarios returns all scenarios that run simulates.
	scenarios() []sim.Scenario
	// run runs the experiment for one seed.
	run(ctx context.Context, seed uint64) (measured, error)
	// compare compares the results with what is expected. There is one measured for each
	// seed.
	compare(all []measured) []Line
}

// measured is the result of an experiment.
type measured struct {
	result   sim.Result
	values   []float64
	maxLoads []int
}

// Check runs the experiments whose label matches the pattern only, or all if only is nil,
// for the given number of seeds. It writes a line for each expected figure to w, in order,
// as soon as it is known, and returns the number of lines and how many were wrong. It
// reports progress like sim.Sweep. If a scenario is invalid, it runs nothing.
func Check(ctx context.Context, w io.Writer, seeds int, only *regexp.Regexp, progress func(done float64)) (lines, wrong int, err error) {
	j := &collector{w: w, checks: checks(only), seeds: seeds, progress: progress}
	if err := validate(j.checks); err != nil {
		return 0, 0, err
	}
	j.all = make([][]measured, len(j.checks))
	j.left = make([]int, len(j.checks))
	for i := range j.checks {
		j.all[i], j.left[i] = make([]measured, seeds), seeds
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

// validate returns an error for the first invalid scenario, and names its check.
func validate(list []check) error {
	for _, c := range list {
		for _, sc := range c.scenarios() {
			if err := sc.Validate(); err != nil {
				return fmt.Errorf("%s: %w", c.label(), err)
			}
		}
	}
	return nil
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
func near(source, what string, want, share, least float64, got []float64) Line {
	tolerance := max(math.Abs(want)*share, least)
	l := Line{Source: source, What: what, Want: formatFigure(want), Tolerance: formatFigure(tolerance), OK: true}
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
