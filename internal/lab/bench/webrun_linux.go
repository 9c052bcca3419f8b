package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/lab"
	"github.com/carom-dpr/carom/internal/lab/sim"
)

func runWeb(ctx context.Context, o *options) error {
	if o.from != "" {
		e, err := readEvaluation(o.from)
		if err != nil {
			return err
		}
		return e.write(os.Stdout, o.out)
	}
	studies, err := readStudies(o.scenarios)
	if err != nil {
		return err
	}
	if studies, err = selectCells(studies, o.only, o.rounds); err != nil {
		return err
	}
	if err := errors.Join(lab.Available(), checkInstalled("haproxy")); err != nil {
		return err
	}
	// A missing folder must not show only after half an hour. Clean turns an empty name into the current folder.
	if err := errors.Join(os.MkdirAll(filepath.Clean(o.out), 0o755), os.MkdirAll(filepath.Dir(o.json), 0o755)); err != nil {
		return err
	}
	for i, s := range studies {
		for _, c := range s.Cells {
			if err := c.measure(ctx); err != nil {
				return fmt.Errorf("%s: %w", s.label(c), err)
			}
		}
		// A later study may fail, and must not take the earlier results with it.
		if err := newEvaluation(studies[:i+1]).save(o.json); err != nil {
			return err
		}
	}
	return newEvaluation(studies).write(os.Stdout, o.out)
}

// betweenRuns is how long a cluster has to become idle, and clients to start.
const betweenRuns = 500 * time.Millisecond

// simulate simulates the scenario with each balancer.
func (c *webCell) simulate(ctx context.Context, seed uint64) error {
	for _, w := range balancersFor(c.Scenario) {
		sc := c.Scenario
		sc.Seed = seed
		w.adapt(&sc)
		r, err := sim.Run(ctx, sc, nil)
		if err != nil {
			return err
		}
		r.Series, r.Tail = nil, nil // they are not needed here
		c.Simulated[w.name] = append(c.Simulated[w.name], r)
	}
	sc := c.Scenario
	sc.Seed = seed
	best, err := sim.OneQueue(sc)
	c.Simulated[byOneQueue] = append(c.Simulated[byOneQueue], best)
	return err
}

// measure simulates the scenario with each seed, and then runs it on real clusters. The balancers that take turns share
// the cluster of carom, unless they need other routers.
func (c *webCell) measure(ctx context.Context) (err error) {
	for _, seed := range c.Seeds {
		if err := c.simulate(ctx, seed); err != nil {
			return err
		}
	}
	if isSimulatedOnly(c.Scenario) {
		return nil
	}
	order := balancersFor(c.Scenario)
	clusters := map[string]*webCluster{} // by balancer
	for _, w := range order {
		hasOwnCluster := runsAtOnce(c.Scenario) || w.name == byCarom || w.name == byTUN
		if !hasOwnCluster {
			continue
		}
		sc := c.Scenario
		if w.name == byConns || w.name == byNoPrices {
			w.adapt(&sc)
		}
		if clusters[w.name], err = newWebCluster(ctx, sc, w.name); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, clusters[w.name].close()) }()
	}
	for _, seed := range c.Seeds {
		if err := c.measureSeed(seed, order, clusters); err != nil {
			return err
		}
		slices.Reverse(order)
	}
	return nil
}

// measureSeed runs the balancers at the same time, or else in their order.
func (c *webCell) measureSeed(seed uint64, order []balancer, clusters map[string]*webCluster) error {
	if runsAtOnce(c.Scenario) {
		return lab.InParallel(len(order), func(i int) error { return c.measureOnce(clusters[order[i].name], seed, order[i].name) })
	}
	for _, w := range order {
		if w.name == byDNS && seed != c.Seeds[0] {
			continue // it is far from the others, and has no target
		}
		if err := c.measureOnce(cmp.Or(clusters[w.name], clusters[byCarom]), seed, w.name); err != nil {
			return err
		}
	}
	return nil
}

// recording guards the results of all cells.
var recording sync.Mutex

func (c *webCell) measureOnce(on *webCluster, seed uint64, balancer string) error {
	sc := c.Scenario
	sc.Seed = seed
	r, spent, err := on.runScenario(sc, balancer)
	if err != nil {
		return fmt.Errorf("%s: %w", balancer, err)
	}
	recording.Lock()
	same := c.Simulated[balancer][len(c.Got[balancer])]
	fmt.Fprintf(os.Stderr, "%d hosts, load %g, %s, %s, %s: median %.0f ms (simulated %.0f), 99th percentile %.0f (%.0f), of the wait %.0f (%.0f), served %.2f (%.2f), %.0f µs a request\n",
		sc.Hosts, sc.Load, sc.Entry, sc.Service, balancer, medianOf(r), medianOf(same), p99Of(r), p99Of(same),
		waitOf(r), waitOf(same), servedOf(r), servedOf(same), spent.CPU)
	c.Got[balancer] = append(c.Got[balancer], r)
	c.Costs[balancer] = append(c.Costs[balancer], spent)
	recording.Unlock()
	return on.Sleep(betweenRuns)
}
