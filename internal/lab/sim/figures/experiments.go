package figures

import (
	"context"
	"slices"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/lb/policies"
)

// An experiment derives values from the results of scenarios. The scenarios are data, so
// that they can be validated without running them.
type experiment struct {
	scenarios []sim.Scenario // the seed of a run is added to their seeds
	values    func([]sim.Result) []float64
}

// supermarkets are the means for two choices with exact counts of a hundred hosts.
func supermarkets(loads ...float64) experiment {
	e := experiment{values: each(func(r sim.Result) float64 { return r.Mean })}
	for _, load := range loads {
		sc := methods["d=2"].scenario(100, load, 0)
		sc.Length = 10_000
		e.scenarios = append(e.scenarios, sc)
	}
	return e
}

// tail uses a thousand hosts, since a hundred are too far from the limit.
func tail() experiment {
	sc := methods["d=2"].scenario(1000, 0.9, 0)
	sc.Length, sc.Samples = 2000, 1000
	return experiment{[]sim.Scenario{sc}, func(r []sim.Result) []float64 {
		return slices.Concat(r[0].Tail, make([]float64, 5))[1:5]
	}}
}

func randomSplit() experiment {
	sc := methods["random"].scenario(100, 0.9, 0)
	sc.Seed, sc.Length = 10, 2*sc.Length // other seeds than for the table's row
	return experiment{[]sim.Scenario{sc}, each(func(r sim.Result) float64 { return r.Mean })}
}

func redirects() experiment {
	return experiment{
		[]sim.Scenario{methods["p2"].scenario(10, 0.9, 1), methods["p2"].scenario(100, 0.9, 10)},
		each(func(r sim.Result) float64 { return r.Share }),
	}
}

// ownCount measures how much better two choices get if one of them is the balancer's own
// host, and its own redirects are counted.
func ownCount() experiment {
	return experiment{
		[]sim.Scenario{methods["p2"].scenario(100, 0.9, 10), methods["d=2"].scenario(100, 0.9, 10)},
		func(r []sim.Result) []float64 { return []float64{r[0].Mean / r[1].Mean} },
	}
}

// each returns a function that takes one value from each result.
func each(value func(sim.Result) float64) func([]sim.Result) []float64 {
	return func(results []sim.Result) (values []float64) {
		for _, r := range results {
			values = append(values, value(r))
		}
		return values
	}
}

// longestArcs estimates the longest arc of rings with one point per host, from the
// share of keys that the host of the longest arc gets.
func longestArcs(ctx context.Context, seed uint64) (arcs []float64, err error) {
	for _, x := range []struct{ hosts, rings, keys int }{
		{1 << 8, 200, 400}, {1 << 12, 60, 200}, {1 << 16, 8, 100},
	} {
		sum := 0.0
		for i := range x.rings {
			if err := ctx.Err(); err != nil {
				return nil, err
			}
			p := &policies.Geometric{D: 1}
			sum += sim.LargestShare(p, x.hosts, x.keys*x.hosts, seed*1000+uint64(i))
		}
		arcs = append(arcs, sum/float64(x.rings)*float64(x.hosts))
	}
	return arcs, nil
}

func maglevMoves(seed uint64) []float64 {
	const keys = 20_000
	var one, needless, ten float64
	const removals = 200
	for i := range uint64(removals) {
		moved, idle := sim.Disruption(new(policies.Maglev), 100, 1, keys, seed*1000+i)
		one, needless = one+moved/removals, needless+idle/removals
		moved, _ = sim.Disruption(new(policies.Maglev), 1000, 10, keys, seed*1000+i)
		ten += moved / removals
	}
	return []float64{one, needless, ten}
}
