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
	for i := range studies {
		if err := studies[i].simulate(ctx); err != nil {
			return err
		}
		if err := studies[i].measure(ctx); err != nil {
			return err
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

// simulate simulates the scenarios with each balancer.
func (s *webStudy) simulate(ctx context.Context) error {
	for _, c := range s.Cells {
		for _, seed := range c.Seeds {
			if err := c.simulate(ctx, seed); err != nil {
				return err
			}
		}
	}
	return nil
}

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

// measure runs the scenarios on real clusters. Consecutive ones with the same router settings share a cluster.
func (s *webStudy) measure(ctx context.Context) error {
	for from := 0; from < len(s.Cells); {
		to := from + 1
		for to < len(s.Cells) && routerSettings(s.Cells[to].Scenario) == routerSettings(s.Cells[from].Scenario) {
			to++
		}
		if err := measureCells(ctx, s.Name, s.Cells[from:to]); err != nil {
			return err
		}
		from = to
	}
	return nil
}

func measureCells(ctx context.Context, name string, cells []*webCell) (err error) {
	if isSimulatedOnly(cells[0].Scenario) {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if runsAtOnce(cells[0].Scenario) {
		return measureAtOnce(ctx, name, cells)
	}
	c, err := newWebCluster(ctx, cells[0].Scenario, byCarom)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	own := map[string]*webCluster{} // of the balancers that cannot share the cluster
	if cells[0].Scenario.Userspace {
		if own[byTUN], err = newWebCluster(ctx, cells[0].Scenario, byTUN); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, own[byTUN].close()) }()
	}
	order := balancersFor(cells[0].Scenario)
	for _, cell := range cells {
		for _, seed := range cell.Seeds {
			for _, w := range order {
				if w.name == byDNS && seed != cell.Seeds[0] {
					continue // it is far from the others, and has no target
				}
				if err := cell.measureOnce(cmp.Or(own[w.name], c), seed, w.name); err != nil {
					return fmt.Errorf("%s, %s: %w", name, w.name, err)
				}
			}
			slices.Reverse(order)
		}
	}
	return nil
}

// measureAtOnce gives each balancer a cluster of its own, and runs them at the same time.
func measureAtOnce(ctx context.Context, name string, cells []*webCell) (err error) {
	list := balancersFor(cells[0].Scenario)
	clusters := make([]*webCluster, len(list))
	for i, w := range list {
		sc := cells[0].Scenario
		if w.name == byConns || w.name == byNoPrices {
			w.adapt(&sc)
		}
		if clusters[i], err = newWebCluster(ctx, sc, w.name); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, clusters[i].close()) }()
	}
	for _, cell := range cells {
		for _, seed := range cell.Seeds {
			if err := lab.InParallel(len(list), func(i int) error {
				if err := cell.measureOnce(clusters[i], seed, list[i].name); err != nil {
					return fmt.Errorf("%s, %s: %w", name, list[i].name, err)
				}
				return nil
			}); err != nil {
				return err
			}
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
		return err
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
