package main

import (
	"context"
	"fmt"
	"io"
	"text/tabwriter"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"

	"github.com/carom-dpr/carom/internal/lab/sim/catalogue"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

// runCatalogue compares strategies for hosts that can each hold only some of the titles.
func (s *study) runCatalogue(ctx context.Context, out, log io.Writer) error {
	p := startProgress(log)
	rows, err := s.Catalogue.Run(ctx, p.set)
	p.end()
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "%s\nLost viewers in per cent, copies per hour, and mean waiting time in seconds\n", s.Title)
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	head := "\t"
	for _, c := range s.Catalogue.Cases {
		head += caseName(c) + "\t"
	}
	fmt.Fprintln(t, head)
	for i, row := range rows {
		line := s.Catalogue.Strategies[i] + "\t"
		for k := range row {
			line += fmt.Sprintf("%.1f  %4.0f  %5.1f\t", 100*row[k].LostShare(), row[k].Copies, row[k].MeanWait)
		}
		fmt.Fprintln(t, line)
	}
	if err := t.Flush(); err != nil || s.Catalogue.Plot == "" {
		return err
	}
	return plotCatalogue(s.Catalogue, rows)
}

func caseName(c catalogue.Case) string {
	return fmt.Sprintf("%d titles, a copy takes %g min", c.Titles, c.Copy)
}

// strategyWords explains the strategies.
var strategyWords = map[string]string{
	"P1":   "copies a title on demand",
	"P2":   "copies by an hourly plan",
	"P3":   "copies both on demand and by the plan",
	"P4":   "like P3, but copies early and deletes late",
	"hash": "consistent hashing",
	"plan": "carom's own strategy, lb/placement",
}

// plotCatalogue plots the lost viewers as bars.
func plotCatalogue(s *catalogue.Study, rows [][]catalogue.Result) error {
	out := chart.Axes("Hosts that have room for only some titles", "strategy for copying titles", "viewers who were not served, %", false, false)
	width := vg.Points(24 / float64(len(s.Cases)))
	for k, c := range s.Cases {
		var lost plotter.Values
		for _, row := range rows {
			lost = append(lost, 100*row[k].LostShare())
		}
		bars, err := plotter.NewBarChart(lost, width)
		if err != nil {
			return fmt.Errorf("plot %s: %w", s.Plot, err)
		}
		bars.Color = chart.Colours[k%len(chart.Colours)]
		bars.LineStyle.Width = 0
		bars.Offset = width * vg.Length(float64(k)-float64(len(s.Cases)-1)/2)
		out.Add(bars)
		out.Legend.Add(caseName(c), bars)
	}
	caption := []string{"A title is a film. Lower bars are better."}
	for _, strategy := range s.Strategies {
		caption = append(caption, strategy+": "+strategyWords[strategy])
	}
	out.NominalX(s.Strategies...)
	out.X.Min = -0.5
	out.X.Max = float64(len(s.Strategies)) - 0.5
	chart.MakeRoomForLegend(out)
	return chart.Save(s.Plot, []*plot.Plot{out}, caption...)
}
