package catalogue

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

// A Study compares strategies in several cases.
type Study struct {
	// Scenario has what all runs have in common.
	Scenario Scenario `json:"scenario"`
	// Strategies are the strategies to compare; none means all.
	Strategies []string `json:"strategies,omitempty"`
	// Cases are the columns of the table.
	Cases []Case `json:"cases"`
	// Seeds is the number of runs for each figure, which is their mean; 0 means 1.
	Seeds int `json:"seeds,omitempty"`
	// Plot is the file for a chart of lost viewers.
	Plot string `json:"plot,omitempty"`
}

// A Case is what differs from the study's scenario: the number of titles, and how many
// minutes a copy takes.
type Case struct {
	Titles int     `json:"titles"`
	Copy   float64 `json:"copy"`
}

// Scenarios returns all runs: for each strategy all cases, for each case all seeds. An
// error names the invalid field.
func (s *Study) Scenarios() (list []Scenario, err error) {
	if len(s.Cases) == 0 {
		return nil, errors.New("catalogue: cases is empty: give some")
	}
	if len(s.Strategies) == 0 {
		s.Strategies = Strategies()
	}
	s.Seeds = max(s.Seeds, 1)
	for _, name := range s.Strategies {
		for i, c := range s.Cases {
			for seed := range s.Seeds {
				sc := s.Scenario
				sc.Strategy, sc.Titles, sc.Copy, sc.Seed = name, c.Titles, c.Copy, sc.Seed+uint64(seed)
				if err := sc.Validate(); err != nil {
					return nil, fmt.Errorf("cases[%d]: %w", i, err)
				}
				list = append(list, sc)
			}
		}
	}
	return list, nil
}

// Run simulates all runs, in parallel on all processors, and returns the means over the
// seeds: a row for each strategy, with a column for each case. Several goroutines call
// progress with the share of runs that are done.
func (s *Study) Run(ctx context.Context, progress func(float64)) ([][]Result, error) {
	runs, err := s.Scenarios()
	if err != nil {
		return nil, err
	}
	results := make([]Result, len(runs))
	var done atomic.Int64
	err = sim.Each(ctx, len(runs), func(ctx context.Context, i int) (err error) {
		results[i], err = Run(ctx, runs[i])
		progress(float64(done.Add(1)) / float64(len(runs)))
		return err
	})
	if err != nil {
		return nil, err
	}
	rows := make([][]Result, len(s.Strategies))
	for i := range len(s.Strategies) * len(s.Cases) {
		row := i / len(s.Cases)
		rows[row] = append(rows[row], mean(results[i*s.Seeds:(i+1)*s.Seeds]))
	}
	return rows, nil
}

// mean adds up the numbers of viewers, and averages everything else.
func mean(list []Result) (m Result) {
	n := float64(len(list))
	for _, r := range list {
		m.Viewers += r.Viewers
		m.Lost += r.Lost
		m.Copies += r.Copies / n
		m.MeanWait += r.MeanWait / n
	}
	return m
}
