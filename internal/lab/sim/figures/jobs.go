package figures

import (
	"context"
	"fmt"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/gonum/stat"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func uniform(d int) func() lb.Policy {
	return func() lb.Policy { return policies.PowerOfD{D: d, Gain: 1} }
}

func ring(d, points int, ties policies.Ties) func() lb.Policy {
	return func() lb.Policy { return &policies.Geometric{D: d, Points: points, Ties: ties} }
}

// uniformJobs returns a row of a table: shares for 1, 2, ... choices.
func uniformJobs(n, trials, refTrials int, shares ...string) []jobTable {
	return jobRow("uniform", n, trials, refTrials, false, uniform, shares)
}

func ringJobs(n, trials, refTrials int, ties policies.Ties, shares ...string) []jobTable {
	names := [...]string{"smaller", "larger", "left", "random"}
	policy := func(d int) func() lb.Policy { return ring(d, 1, ties) }
	return jobRow("ring, ties "+names[ties], n, trials, refTrials, true, policy, shares)
}

func torusJobs(n, trials, refTrials int, shares ...string) []jobTable {
	policy := func(d int) func() lb.Policy {
		return func() lb.Policy { return &policies.Geometric{Space: policies.OnTorus, D: d, Ties: policies.ToAny} }
	}
	return jobRow("torus", n, trials, refTrials, true, policy, shares)
}

// leftJobs begins with two choices, since with one there is no left.
func leftJobs(n, trials, refTrials int, shares ...string) []jobTable {
	policy := func(d int) func() lb.Policy {
		return func() lb.Policy { return sim.GoLeft{D: d} }
	}
	return jobRow("uniform, ties left", n, trials, refTrials, false, policy, append([]string{""}, shares...))
}

func jobRow(space string, n, trials, refTrials int, moving bool, policy func(d int) func() lb.Policy, shares []string) (list []jobTable) {
	for i, s := range shares {
		if s == "" {
			continue
		}
		list = append(list, jobTable{
			what:   fmt.Sprintf("%s n=2^%d d=%d", space, bits.Len(uint(n))-1, i+1),
			policy: policy(i + 1), hosts: n, conns: n, moving: moving, trials: trials, refTrials: refTrials, shares: s,
		})
	}
	return list
}

func meanJob(what string, hosts, conns, trials int, policy func() lb.Policy, mean, tolerance float64) jobTable {
	return jobTable{
		what:   fmt.Sprintf("%s n=%d m=%d: mean", what, hosts, conns),
		policy: policy, hosts: hosts, conns: conns, moving: strings.HasPrefix(what, "ring"),
		trials: trials, mean: mean, tolerance: tolerance,
	}
}

func (t jobTable) label() string { return maximumLoad + " " + t.what }

func (jobTable) scenarios() []sim.Scenario { return nil }

// run returns the maximum load of each trial.
func (t jobTable) run(ctx context.Context, seed uint64) ([]float64, error) {
	j := sim.Jobs{Policy: t.policy, Hosts: t.hosts, Conns: t.conns, Moving: t.moving}
	return sim.MaxLoad(j, t.trials, seed), ctx.Err()
}

func (t jobTable) compare(bySeed [][]float64) []Line {
	if t.shares == "" {
		var got []float64
		for _, loads := range bySeed {
			got = append(got, stat.Mean(loads, nil))
		}
		return []Line{near(maximumLoad, t.what, t.mean, 0, t.tolerance, got)}
	}
	want := parseShares(t.shares)
	l := Line{Subject: maximumLoad, What: t.what + ": % of trials by load", Want: t.shares, Tolerance: "4 σ", OK: true}
	for _, loads := range bySeed {
		got := sharesOf(loads, slices.Max(slices.Collect(maps.Keys(want))))
		l.Got = append(l.Got, writeShares(got))
		l.OK = l.OK && t.matches(want, got)
	}
	return []Line{l}
}

// matches compares shares of trials, in percent. They may differ by four standard errors plus
// half a point, since the figures are rounded or truncated.
func (t jobTable) matches(want, got map[int]float64) bool {
	loads := maps.Clone(want)
	maps.Copy(loads, got)
	for load := range loads {
		ours, refTrials := float64(t.trials), float64(t.refTrials)
		p := (want[load]*refTrials + got[load]*ours) / (ours + refTrials) / 100
		sigma := 100 * math.Sqrt(p*(1-p)*(1/ours+1/refTrials))
		if math.Abs(want[load]-got[load]) > 4*sigma+0.5 {
			return false
		}
	}
	return true
}

// parseShares reads "load:percent ...".
func parseShares(text string) map[int]float64 {
	shares := map[int]float64{}
	for pair := range strings.FieldsSeq(text) {
		load, percent, _ := strings.Cut(pair, ":")
		k, err := strconv.Atoi(load)
		if err != nil {
			panic("figures: " + text)
		}
		if shares[k], err = strconv.ParseFloat(percent, 64); err != nil {
			panic("figures: " + text)
		}
	}
	return shares
}

// sharesOf computes shares. Loads above the last one in a table count as that one, since
// tables end with "or more".
func sharesOf(loads []float64, last int) map[int]float64 {
	shares := map[int]float64{}
	for _, load := range loads {
		k := int(load)
		if len(loads) >= 100 {
			k = min(k, last)
		}
		shares[k] += 100 / float64(len(loads))
	}
	return shares
}

func writeShares(shares map[int]float64) string {
	var parts []string
	for _, k := range slices.Sorted(maps.Keys(shares)) {
		parts = append(parts, fmt.Sprintf("%d:%.1f", k, shares[k]))
	}
	return strings.Join(parts, " ")
}
