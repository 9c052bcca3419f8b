package main

import (
	"errors"
	"fmt"
	"path/filepath"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/carom-dpr/carom/internal/sim"
	"github.com/carom-dpr/carom/internal/sim/chart"
)

// plot draws response time and throughput against the load.
func (s *webStudy) plot(out, file string) error {
	row, err := plotAgainstLoad(s.Cells)
	if err != nil {
		return err
	}
	return chart.Save(filepath.Join(out, file), row)
}

func plotAgainstLoad(cells []*webCell) ([]*plot.Plot, error) {
	hosts := cells[0].Scenario.Hosts
	const x = "offered load (dashed: simulated)"
	response := chart.Axes(fmt.Sprintf("%d hosts: 99th percentile of response times", hosts), x, "ms", false, true)
	served := chart.Axes(fmt.Sprintf("%d hosts: throughput", hosts), x, "served, share of capacity", false, false)
	served.Y.Min = 0
	var loads plot.ConstantTicks
	for _, c := range cells {
		loads = append(loads, plot.Tick{Value: c.Scenario.Load, Label: fmt.Sprint(c.Scenario.Load)})
	}
	response.X.Tick.Marker, served.X.Tick.Marker = loads, loads
	return []*plot.Plot{response, served}, errors.Join(addCurves(response, cells, p99Of), addCurves(served, cells, servedOf))
}

// addCurves adds two curves for each balancer: a solid one with dots for what was measured, and a dashed one
// for what was simulated.
func addCurves(p *plot.Plot, cells []*webCell, of func(sim.Result) float64) error {
	for i, balancer := range []string{byDNS, byHAProxy, byCarom, byOneQueue} {
		var got, simulated plotter.XYs
		for _, c := range cells {
			simulated = append(simulated, plotter.XY{X: c.Scenario.Load, Y: extract(c.Simulated[balancer], of).median()})
			if c.Got[balancer] != nil {
				got = append(got, plotter.XY{X: c.Scenario.Load, Y: extract(c.Got[balancer], of).median()})
			}
		}
		colour := chart.Colours[[]int{1, 4, 0, 6}[i]]
		dashed, err := plotter.NewLine(simulated)
		if err != nil {
			return err
		}
		dashed.Color, dashed.Width, dashed.Dashes = colour, vg.Points(1), []vg.Length{vg.Points(3), vg.Points(2)}
		p.Add(dashed)
		if got == nil {
			p.Legend.Add(balancer, dashed)
			continue
		}
		line, dots, err := plotter.NewLinePoints(got)
		if err != nil {
			return err
		}
		line.Color, line.Width, dots.Color, dots.Shape, dots.Radius = colour, vg.Points(1.4), colour, draw.CircleGlyph{}, vg.Points(2.2)
		p.Add(line, dots)
		p.Legend.Add(balancer, line, dots)
	}
	return nil
}
