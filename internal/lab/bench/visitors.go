package main

import (
	"context"
	"fmt"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// With persistence, only a visitor's first connection is placed. Whichever addresses it dials later, its requests go to
// the same host. So the simulator needs no bindings: a visitor is one connection with many requests.
// With DNS alone, a visitor keeps its first address, so the overloaded host's queue never stops growing.
// The simulation favours least-connections, since that policy can count a visitor's one open connection.

// The columns of the table of visitors.
const (
	byDNSAlone = "DNS alone"
	byLeast    = "least-connections"
	byHash     = "rendezvous:by=client"
)

// visitorsScenario returns a cluster that has about so many visitors at a time. Each stays for about two minutes.
func visitorsScenario(visitors int) sim.Scenario {
	const (
		hosts = 4
		slots = 8
		load  = 0.85
		visit = 1200.0 // lifetimes
	)
	cycle := float64(visitors) / (load * hosts * slots) // from one of a visitor's requests to the next
	return sim.Scenario{
		Hosts:    hosts,
		Slots:    slots,
		Load:     load,
		Service:  "uniform",
		Requests: int(visit / cycle),
		Think:    cycle - 1,
		Entry:    "resolvers:n=5,s=0", // Two of the five have cached the same address.
		Period:   5,
		Least:    0.5,
		Hop:      0.002,
		Warm:     3 * visit,
		Length:   15 * visit,
	}
}

// runVisitors simulates what it costs that a hash places the new clients of a persistent service.
func runVisitors(ctx context.Context, o *options) (*report, error) {
	policyOf := map[string]string{byDNSAlone: "stay", byLeast: byLeast, byHash: byHash}
	row := fmt.Sprintf("%d visitors at a time", o.visitors)
	t := newTable("99th percentile, ms", []string{row}, []string{byDNSAlone, byLeast, byHash})
	for seed := range o.rounds {
		for _, column := range t.Columns {
			sc := visitorsScenario(o.visitors)
			sc.Seed = uint64(seed + 1)
			sc.Policy = policyOf[column]
			result, err := sim.Run(ctx, sc, nil)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", row, err)
			}
			t.add(row, column, result.P99*float64(sim.RealLifetime.Milliseconds()))
		}
	}
	r := newReport("visitors")
	r.Tables = []*table{t}
	r.addEstimate(byHash+" ÷ "+byLeast, t.ratios(row, byHash, byLeast))
	return r, nil
}
