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
	p := startProgress(log)
	var mu sync.Mutex // guards p and finished
	var finished float64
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
	m.load = mean
	m.stdErr = stat.StdErr(sd, float64(len(loads)))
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

// scalingCaption explains the figure.
var scalingCaption = []string{
	"Hosts and connections are hashed to points. On the ring, a circle, a point belongs to the next host clockwise. " +
		"On the torus, a square whose opposite sides meet, it belongs to the nearest host.",
	"A connection with several choices gets that many points, and goes to the least loaded of their hosts. " +
		"There are as many connections as hosts, so a perfect balance would be 1.",
}

// plotMeans draws a panel for each space, with a line for each number of choices.
func plotMeans(file string, means []scalingPoint) error {
	var plots []*plot.Plot
	for s, name := range spaceNames {
		p := chart.Axes("Consistent hashing on a "+name, "hosts", "connections at the fullest host", true, false)
		p.Y.Min = 0
		for d := 1; d <= maxChoices; d++ {
			if err := addMeans(p, means, policies.Space(s), d); err != nil {
				return err
			}
		}
		p.X.Max *= 2 // room for the last tick's label
		plots = append(plots, p)
	}
	shareScale(plots)
	for _, p := range plots {
		chart.MakeRoomForLegend(p)
	}
	return chart.Save(file, plots, scalingCaption...)
}

// addMeans draws the line for d choices in a space.
func addMeans(p *plot.Plot, means []scalingPoint, space policies.Space, d int) error {
	var points plotter.XYs
	for _, m := range means {
		if m.space == space && m.d == d {
			points = append(points, plotter.XY{X: m.hosts(), Y: m.load})
		}
	}
	line, dots, err := plotter.NewLinePoints(points)
	if err != nil {
		return err
	}
	line.Color = chart.Colours[d-1]
	dots.Color = line.Color
	dots.Shape = draw.CircleGlyph{}
	dots.Radius = vg.Points(4 - 0.6*float64(d)) // a later line must not hide an equal one
	name := fmt.Sprintf("%d choices", d)
	if d == 1 {
		name = "1 choice (pure hashing)"
	}
	p.Add(line, dots)
	p.Legend.Add(name, line, dots)
	return nil
}
