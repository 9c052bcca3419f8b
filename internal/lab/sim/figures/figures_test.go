package figures

import (
	"bytes"
	"context"
	"math"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// TestTables checks that every cell of every table can be read.
func TestTables(t *testing.T) {
	list := checks(nil)
	require.Greater(t, len(list), 200)
	for _, c := range list {
		switch c := c.(type) {
		case queueCheck:
			require.False(t, math.IsNaN(c.values[0].want), c.what)
		case jobTable:
			require.True(t, (c.shares == "") != (c.mean == 0), c.what)
			sum := 0.0
			for _, percent := range parseShares(c.shares) {
				sum += percent
			}
			if c.shares != "" {
				require.InDelta(t, 100, sum, 0.6, c.what)
			}
		}
	}
}

// TestEveryScenarioRuns simulates a few connections of everything that the full check runs,
// which takes too long for a test.
func TestEveryScenarioRuns(t *testing.T) {
	start := func(label string, scenarios []sim.Scenario) (results []sim.Result) {
		for _, sc := range scenarios {
			require.NoError(t, sc.Validate(), label)
			sc.Length *= 20 / sc.Conns()
			sc.Samples = 1
			r, err := sim.Run(t.Context(), sc, nil)
			require.NoError(t, err, label)
			results = append(results, r)
		}
		return results
	}
	for _, c := range checks(nil) {
		results := start(c.label(), c.scenarios())
		switch c := c.(type) {
		case derivedCheck:
			require.Len(t, c.of.values(results), len(c.values), c.label())
		case jobTable:
			c.hosts, c.conns, c.trials = 8, 8, 1
			m, err := c.run(t.Context(), 1)
			require.NoError(t, err, c.label())
			require.Positive(t, m[0], c.label())
		}
	}
}

func TestParseCell(t *testing.T) {
	mean, p99, share := parseCell("2.97[9.9]")
	require.Equal(t, []float64{2.97, 9.9}, []float64{mean, p99})
	require.True(t, math.IsNaN(share))
	mean, p99, share = parseCell("3.44/0.84")
	require.Equal(t, []float64{3.44, 0.84}, []float64{mean, share})
	require.True(t, math.IsNaN(p99))
	require.Panics(t, func() { parseCell("fast") })
}

func TestNear(t *testing.T) {
	require.True(t, near("", "", 2, 0.1, 0, []float64{1.81, 2.19}).OK)
	require.False(t, near("", "", 2, 0.1, 0, []float64{2, 2.21}).OK, "one seed is enough")
	require.True(t, near("", "", 0.1, 0.1, 0.05, []float64{0.14}).OK)
	require.False(t, near("", "", 2, 0.1, 0, []float64{math.NaN()}).OK)
	require.Contains(t, near("", "", 2, 0.1, 0, []float64{3}).String(), "WRONG")
}

// TestSmallChecks runs the quick experiments, with right and with wrong expectations.
func TestSmallChecks(t *testing.T) {
	judge := func(c check) Line {
		m, err := c.run(context.Background(), 1)
		require.NoError(t, err)
		return c.compare([][]float64{m})[0]
	}
	short := queueTable{hosts: 10, load: 0.9, edit: func(sc *sim.Scenario) { sc.Length = 5000 }}
	p2 := short.cell(queueRow{period: 5}, "p2", "3.54")
	p2.values[0].tolerance = 0.1
	require.True(t, judge(p2).OK)
	p2.values[0].want = 4.41
	require.False(t, judge(p2).OK)
	row := uniformJobs(1<<8, 300, 1000, "", "2:8.2 3:91.8")[0]
	require.True(t, judge(row).OK)
	row.shares = "2:25 3:75"
	require.False(t, judge(row).OK)
	mean := meanJob("uniform d=2", 10, 1000, 200, uniform(2), 101.2, 0.5)
	require.True(t, judge(mean).OK)
	mean.mean = 102
	require.False(t, judge(mean).OK)
}

func TestOnly(t *testing.T) {
	list := checks(regexp.MustCompile("uniform.* n=10 m=1000|^queueing theory random"))
	require.Len(t, list, 4)
	require.Equal(t, "queueing theory random λ=0.9: mean response time", list[3].label())
}

// TestOrder checks that lines come in the order of the checks, whichever experiment
// ends first.
func TestOrder(t *testing.T) {
	var out bytes.Buffer
	value := func(name string) check { return hashCheck{expected: expected{"", []value{{name, 1, 0.1, 0}}}} }
	j := &collector{w: &out, checks: []check{value("first"), value("second")}, seeds: 1}
	j.all, j.left = [][][]float64{{nil}, {nil}}, []int{1, 1}
	require.NoError(t, j.done(1, 0, []float64{2}))
	require.Zero(t, out.Len())
	require.NoError(t, j.done(0, 0, []float64{1}))
	require.Less(t, strings.Index(out.String(), "first"), strings.Index(out.String(), "second"))
	require.Equal(t, []int{2, 1}, []int{j.lines, j.wrong})
}
