package main

import (
	"errors"
	"fmt"
	"image/color"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

// colours tell the balancers apart in all panels.
var colours = map[string]color.Color{
	byDNS: chart.Colours[7], byHAProxy: chart.Colours[1], byHTTPMode: chart.Colours[5], byCarom: chart.Colours[0],
	byOneQueue: color.RGBA{190, 230, 210, 255},
}

// figureName returns a balancer's name for a figure, which has no text that tells HAProxy's mode.
func figureName(balancer string) string {
	if balancer == byHAProxy {
		return "HAProxy in TCP mode"
	}
	return balancer
}

// drawPanels draws the studies that sweep the load, and the first cell of those that compare HAProxy's modes.
func (e *evaluation) drawPanels() ([]*plot.Plot, error) {
	var panels []*plot.Plot
	for _, s := range e.Studies {
		var more []*plot.Plot
		var err error
		if c := s.Cells[0]; s.sweeps("load") {
			more, err = plotAgainstLoad(s.Cells)
		} else if c.Got[byHTTPMode] != nil {
			more, err = plotWaits(s.label(c), c)
		}
		if err != nil {
			return nil, err
		}
		panels = append(panels, more...)
	}
	return panels, nil
}

func describeCluster(sc sim.Scenario) string {
	if sc.Entry == "uniform" {
		return fmt.Sprint(sc.Hosts, " hosts, even DNS")
	}
	return fmt.Sprint(sc.Hosts, " hosts, uneven DNS")
}

func plotWaits(label string, c *webCell) ([]*plot.Plot, error) {
	p := chart.Axes(fmt.Sprintf("%s: %s, load %g", label, describeCluster(c.Scenario), c.Scenario.Load),
		"wait, 99th percentile, ms", "", false, false)
	names := []string{byCarom, byHTTPMode, byHAProxy, byDNS}
	var labels []string
	for i, balancer := range names {
		labels = append(labels, figureName(balancer))
		bar, err := plotter.NewBarChart(plotter.Values{extract(c.Got[balancer], waitOf).median()}, vg.Points(24))
		if err != nil {
			return nil, err
		}
		bar.Horizontal, bar.XMin, bar.Color, bar.LineStyle.Width = true, float64(i), colours[balancer], 0
		p.Add(bar)
	}
	p.NominalY(labels...)
	p.Y.Padding = vg.Points(24) // a browser may have a wider font
	p.Y.Min, p.Y.Max = -0.5, float64(len(names))-0.5
	return []*plot.Plot{p}, nil
}

func plotAgainstLoad(cells []*webCell) ([]*plot.Plot, error) {
	hosts := describeCluster(cells[0].Scenario)
	const x = "offered load, as a share of the capacity"
	response := chart.Axes(hosts+": 99th percentile of response times", x, "response time, ms", false, true)
	served := chart.Axes(hosts+": throughput", x, "served, share of capacity", false, false)
	served.Y.Min = 0
	var loads plot.ConstantTicks
	for _, c := range cells {
		loads = append(loads, plot.Tick{Value: c.Scenario.Load, Label: fmt.Sprint(c.Scenario.Load)})
	}
	panels := []*plot.Plot{response, served}
	for _, p := range panels {
		p.X.Tick.Marker = loads
		p.X.Max = 1.03 * loads[len(loads)-1].Value // room for the last label
	}
	return panels, errors.Join(addCurves(response, cells, p99Of), addCurves(served, cells, servedOf))
}

// dashes mark what was simulated, and nothing else.
var dashes = []vg.Length{vg.Points(3), vg.Points(2)}

// simulatedCurve returns a balancer's simulated results against the load.
func simulatedCurve(cells []*webCell, balancer string, of func(sim.Result) float64) (*plotter.Line, error) {
	var points plotter.XYs
	for _, c := range cells {
		points = append(points, plotter.XY{X: c.Scenario.Load, Y: extract(c.Simulated[balancer], of).median()})
	}
	line, err := plotter.NewLine(points)
	if err != nil {
		return nil, err
	}
	line.Color = colours[balancer]
	return line, nil
}

// addCurves adds two curves for each balancer: a solid one with dots for what was measured, and a dashed one
// for what was simulated. The ideal of one queue is a pale band behind them.
func addCurves(p *plot.Plot, cells []*webCell, of func(sim.Result) float64) error {
	ideal, err := simulatedCurve(cells, byOneQueue, of)
	if err != nil {
		return err
	}
	ideal.Width = vg.Points(6)
	p.Add(ideal)
	for i, balancer := range []string{byDNS, byHAProxy, byCarom} {
		var got plotter.XYs
		for _, c := range cells {
			if c.Got[balancer] != nil {
				got = append(got, plotter.XY{X: c.Scenario.Load, Y: extract(c.Got[balancer], of).median()})
			}
		}
		colour := colours[balancer]
		dashed, err := simulatedCurve(cells, balancer, of)
		if err != nil {
			return err
		}
		dashed.Dashes = dashes
		p.Add(dashed)
		line, dots, err := plotter.NewLinePoints(got)
		if err != nil {
			return err
		}
		line.Color, line.Width, dots.Color = colour, vg.Points(1.4), colour
		// Where the curves coincide, carom's dots lie within HAProxy's squares.
		dots.Shape, dots.Radius = []draw.GlyphDrawer{draw.PyramidGlyph{}, draw.SquareGlyph{}, draw.CircleGlyph{}}[i], []vg.Length{3, 5, 2.4}[i]
		p.Add(line, dots)
		p.Legend.Add(figureName(balancer), line, dots)
	}
	p.Legend.Add("the same three, simulated", &plotter.Line{LineStyle: draw.LineStyle{Color: color.Black, Width: vg.Points(1), Dashes: dashes}})
	p.Legend.Add("the ideal: "+byOneQueue, ideal)
	chart.MakeRoomForLegend(p)
	return nil
}
