package main

import (
	"context"
	"fmt"
	"io"
	"math"
	"sync"

	"gonum.org/v1/gonum/stat"
	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/carom-dpr/carom/internal/lab/sim"
	"github.com/carom-dpr/carom/internal/lab/sim/chart"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// The range of the scaling experiment: 2^minBits to 2^maxBits hosts, with as many
// connections, and 1 to maxChoices choices.
const (
	minBits    = 8
	maxBits    = 20
	maxChoices = 4
)

// A scalingPoint is the mean of maximum loads.
type scalingPoint struct {
	space        policies.Space
	bits, d      int
	load, stdErr float64 // stdErr: the standard error
}

func (m scalingPoint) hosts() float64 { return float64(int(1) << m.bits) }

// x returns the term with which the load grows in theory.
func (m scalingPoint) x() float64 { return math.Log(math.Log(m.hosts())) / math.Log(float64(m.d)) }

var spaceNames = []string{"ring", "torus"}

// runScaling measures the maximum load on a ring and a torus, and prints and plots it.
func runScaling(ctx context.Context, file string, out, log io.Writer) error {
	var means []scalingPoint
	for bits := maxBits; bits >= minBits; bits -= 2 { // the longest first
		for d := 1; d <= maxChoices; d++ {
			for _, space := range []policies.Space{policies.OnRing, policies.OnTorus} {
				means = append(means, scalingPoint{space: space, bits: bits, d: d})
			}
		}
	}
	p, finished, mu := newProgress(log), 0.0, sync.Mutex{}
	err := sim.Each(ctx, len(means), func(_ context.Context, i int) error {
		means[i].measure()
		mu.Lock()
		defer mu.Unlock()
		finished++
		p.set(finished / float64(len(means)))
		return nil
	})
	p.end()
	if err != nil {
		return err
	}
	printMeans(out, means)
	return plotMeans(file, means)
}

// measure runs trials with two million connections in total, but at least two trials.
func (m *scalingPoint) measure() {
	n := 1 << m.bits
	j := sim.Jobs{Hosts: n, Conns: n, Moving: true, Policy: func() lb.Policy {
		return &policies.Geometric{Space: m.space, D: m.d, Ties: policies.ToAny}
	}}
	var loads []float64
	for _, load := range sim.MaxLoad(j, min(max(1<<21/n, 2), 500), uint64(m.bits*10+m.d)) {
		loads = append(loads, float64(load))
	}
	mean, sd := stat.MeanStdDev(loads, nil)
	m.load, m.stdErr = mean, stat.StdErr(sd, float64(len(loads)))
}

func printMeans(out io.Writer, means []scalingPoint) {
	fmt.Fprintf(out, "Mean maximum load of n connections on n hosts, ties at random (standard error)\n\n")
	fmt.Fprintf(out, "%-6s %5s %14s %14s %14s %14s %18s\n", "space", "n", "d=1", "d=2", "d=3", "d=4", "lnln n/ln 2")
	for s, name := range spaceNames {
		for bits := minBits; bits <= maxBits; bits += 2 {
			fmt.Fprintf(out, "%-6s 2^%-3d", name, bits)
			for d := 1; d <= maxChoices; d++ {
				for _, m := range means {
					if m.space == policies.Space(s) && m.bits == bits && m.d == d {
						fmt.Fprintf(out, " %7.2f (%.2f)", m.load, m.stdErr)
					}
				}
			}
			fmt.Fprintf(out, " %18.2f\n", scalingPoint{bits: bits, d: 2}.x())
		}
	}
}

const fullestLabel = "connections at the fullest host"

// plotMeans draws a panel over ln ln n / ln d for each space, and one over n for a single choice, for
// which that term does not exist.
func plotMeans(file string, means []scalingPoint) error {
	var plots []*plot.Plot
	for s, name := range spaceNames {
		p := chart.Axes("n connections on n hosts on a "+name+", d choices each", "ln ln n / ln d, the growth in theory", fullestLabel, false, false)
		p.Y.Min = 0
		for d := 2; d <= maxChoices; d++ {
			err := addMeans(p, fmt.Sprintf("%d choices", d), d-2, means, func(m scalingPoint) (x float64, ok bool) {
				return m.x(), m.space == policies.Space(s) && m.d == d
			})
			if err != nil {
				return err
			}
		}
		plots = append(plots, p)
	}
	shareScale(plots)
	p := chart.Axes("n connections on n hosts, one choice each", "hosts, n", fullestLabel, true, false)
	p.Y.Min = 0
	for s, name := range spaceNames {
		err := addMeans(p, name, s, means, func(m scalingPoint) (x float64, ok bool) {
			return m.hosts(), m.space == policies.Space(s) && m.d == 1
		})
		if err != nil {
			return err
		}
	}
	plots = append(plots, p)
	for _, p := range plots {
		chart.MakeRoomForLegend(p)
	}
	return chart.Save(file, plots)
}

func addMeans(p *plot.Plot, name string, colour int, means []scalingPoint, x func(scalingPoint) (float64, bool)) error {
	var points plotter.XYs
	for _, m := range means {
		if at, ok := x(m); ok {
			points = append(points, plotter.XY{X: at, Y: m.load})
		}
	}
	line, dots, err := plotter.NewLinePoints(points)
	if err != nil {
		return err
	}
	line.Color, dots.Color = chart.Colours[colour], chart.Colours[colour]
	dots.Shape, dots.Radius = draw.CircleGlyph{}, vg.Points(2.5)
	p.Add(line, dots)
	p.Legend.Add(name, line, dots)
	return nil
}
