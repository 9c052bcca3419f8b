package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

// A figure is a plot of a study, with Y over X. It has a line for each combination of the swept fields
// other than X and Panels.
type figure struct {
	// File is the name of the SVG or PNG file.
	File  string `json:"file"`
	Title string `json:"title,omitempty"`
	// X is a swept field, or "at" for the time in a run. Y is a column, or over time mean, deviation
	// or max. Panels is a swept field; each of its values gets its own panel.
	X      string `json:"x"`
	Y      string `json:"y,omitempty"`
	Panels string `json:"panels,omitempty"`
	// Names has words for swept values, by FIELD=VALUE, for the legend and the titles of panels.
	Names map[string]string `json:"names,omitempty"`
	// Caption has paragraphs that explain the figure, and are written below it.
	Caption []string `json:"caption,omitempty"`
	// Log makes both axes logarithmic.
	Log bool `json:"log,omitempty"`
	// Top is the highest value to show; 0 means all.
	Top float64 `json:"top,omitempty"`
}

// A curve is one line of a panel.
type curve struct {
	name   string
	points plotter.XYs
}

// A panel is one pair of axes.
type panel struct {
	title  string
	curves []curve
}

// check returns an error if the study's results cannot be plotted.
func (f *figure) check(s *study) error {
	if err := checkPlotName(f.File); err != nil {
		return err
	}
	list, err := s.Scenarios()
	if err != nil {
		return err
	}
	for i := range list {
		// Try it with a result that has one point.
		if _, err := f.points(&sim.Result{Scenario: list[i].WithDefaults(), Series: make([]sim.Point, 1)}); err != nil {
			return fmt.Errorf("plot %s: %w", f.File, err)
		}
	}
	return nil
}

// checkPlotName returns an error unless the file is an SVG or PNG file.
func checkPlotName(file string) error {
	if ext := filepath.Ext(file); ext != ".svg" && ext != ".png" {
		return fmt.Errorf("plot %s: the name must end in .svg or .png", file)
	}
	return nil
}

func (f *figure) draw(s *study, results []sim.Result) error {
	panels, err := f.panels(s, results)
	if err != nil {
		return fmt.Errorf("plot %s: %w", f.File, err)
	}
	var plots []*plot.Plot
	for _, p := range panels {
		drawn, err := f.drawPanel(p)
		if err != nil {
			return fmt.Errorf("plot %s: %w", f.File, err)
		}
		plots = append(plots, drawn)
	}
	shareScale(plots)
	return chart.Save(f.File, plots, f.Caption...)
}

// shareScale gives all panels the same y axis, so that they can be compared by eye. It leaves room for the legends.
func shareScale(plots []*plot.Plot) {
	for _, p := range plots {
		for _, other := range plots {
			p.Y.Min = min(p.Y.Min, other.Y.Min)
			p.Y.Max = max(p.Y.Max, other.Y.Max)
		}
	}
	for _, p := range plots {
		chart.MakeRoomForLegend(p)
	}
}

// nameOf returns the words for a value of a swept field.
func (f *figure) nameOf(field, value string) string {
	if name, ok := f.Names[field+"="+value]; ok {
		return name
	}
	if field == "policy" {
		return value
	}
	return field + " " + value
}

// panels sorts results into curves and panels.
func (f *figure) panels(s *study, results []sim.Result) (panels []panel, err error) {
	for i := range results {
		r := &results[i]
		title := f.Title
		name := ""
		for _, a := range s.Sweep {
			switch value := r.Scenario.Get(a.Field); a.Field {
			case f.X:
			case f.Panels:
				title = strings.TrimSpace(f.Title + " " + f.nameOf(a.Field, value))
			default:
				name += " " + f.nameOf(a.Field, value)
			}
		}
		points, err := f.points(r)
		if err != nil {
			return nil, err
		}
		panels = addPoints(panels, title, strings.TrimSpace(name), points)
	}
	return panels, nil
}

// addPoints appends points to the named curve in the panel with this title.
func addPoints(panels []panel, title, name string, points plotter.XYs) []panel {
	at := slices.IndexFunc(panels, func(p panel) bool { return p.title == title })
	if at < 0 {
		at = len(panels)
		panels = append(panels, panel{title: title})
	}
	p := &panels[at]
	k := slices.IndexFunc(p.curves, func(c curve) bool { return c.name == name })
	if k < 0 {
		k = len(p.curves)
		p.curves = append(p.curves, curve{name: name})
	}
	p.curves[k].points = append(p.curves[k].points, points...)
	return panels
}

// points returns the points that a result adds to its curve.
func (f *figure) points(r *sim.Result) (points plotter.XYs, err error) {
	if f.X != "at" {
		y, err := columnOf(f.y())
		if err != nil {
			return nil, err
		}
		if _, known := usage[f.X]; !known {
			return nil, fmt.Errorf("there is no field %q for the x axis", f.X)
		}
		x, err := strconv.ParseFloat(r.Scenario.Get(f.X), 64)
		if err != nil {
			return nil, fmt.Errorf("%s is not a number: %w", f.X, err)
		}
		return plotter.XYs{{X: x, Y: y.of(r)}}, nil
	}
	for _, p := range r.Series {
		y, ok := map[string]float64{"mean": p.Mean, "deviation": p.Deviation, "max": p.Max}[f.y()]
		if !ok {
			return nil, fmt.Errorf("there is no %q over time: use mean, deviation or max", f.y())
		}
		points = append(points, plotter.XY{X: p.At, Y: y})
	}
	return points, nil
}

func (f *figure) y() string {
	return cmp.Or(f.Y, "mean")
}

// xLabels has the labels of the fields whose names do not explain them.
var xLabels = map[string]string{
	"at":     "time, in lifetimes of a connection",
	"period": "time between reports, in lifetimes of a connection",
	"load":   "load, as a share of the capacity",
}

// labelsOverTime has the labels of what can be plotted over time.
var labelsOverTime = map[string]string{
	"mean":      "mean connections at a host",
	"deviation": "standard deviation of the hosts' connections",
	"max":       "connections at the fullest host",
}

func (f *figure) yLabel() string {
	if f.X == "at" {
		return labelsOverTime[f.y()]
	}
	c, _ := columnOf(f.y()) // check has found it
	return c.meaning
}

func (f *figure) drawPanel(p panel) (*plot.Plot, error) {
	out := chart.Axes(p.title, cmp.Or(xLabels[f.X], f.X), f.yLabel(), f.Log, f.Log)
	for i, c := range p.curves {
		if f.Top > 0 {
			c.points = clipAt(c.points, f.Top)
		}
		line, err := plotter.NewLine(c.points)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c.name, err)
		}
		line.Color = chart.Colours[i%len(chart.Colours)]
		line.Width = vg.Points(1.2)
		if i >= len(chart.Colours) {
			line.Dashes = []vg.Length{vg.Points(3), vg.Points(2)}
		}
		out.Add(line)
		out.Legend.Add(c.name, line)
	}
	unfitForLog := min(out.X.Min, out.Y.Min) <= 0 || out.X.Min == out.X.Max || out.Y.Min == out.Y.Max
	if f.Log && unfitForLog {
		return nil, errors.New("logarithmic axes need values that differ and are above 0: plot without log")
	}
	return out, nil
}

// clipAt cuts a line where it leaves the plot.
func clipAt(points plotter.XYs, top float64) plotter.XYs {
	var kept plotter.XYs
	for i, p := range points {
		if p.Y <= top {
			kept = append(kept, p)
			continue
		}
		if i > 0 && points[i-1].Y <= top { // up to the edge
			q := points[i-1]
			part := math.Log(top/q.Y) / math.Log(p.Y/q.Y)
			kept = append(kept, plotter.XY{X: q.X * math.Pow(p.X/q.X, part), Y: top})
		}
		break
	}
	return kept
}
