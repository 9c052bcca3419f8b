package main

import (
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"text/tabwriter"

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

// A scaling is the experiment of Byers, Considine and Mitzenmacher: n connections go to n hosts, each of which has
// one point on a ring or a torus.
type scaling struct {
	minBits, maxBits int // n runs from 2^minBits to 2^maxBits
	stepBits         int // each n is 2^stepBits times the one before
	maxChoices       int
	conns            int // the trials for one n have this many connections together
}

var (
	// quickScaling takes seconds.
	quickScaling = scaling{minBits: 4, maxBits: 16, stepBits: 3, maxChoices: 2, conns: 1 << 16}
	// fullScaling takes minutes.
	fullScaling = scaling{minBits: 8, maxBits: 20, stepBits: 2, maxChoices: 4, conns: 1 << 21}
)

// A scalingPoint is the load of the fullest host, as the mean of several trials.
type scalingPoint struct {
	space   policies.Space
	bits, d int
	load    float64
}

func (m scalingPoint) hosts() int { return 1 << m.bits }

var spaceNames = []string{"ring", "torus"}

// run measures the load of the fullest host, and prints it. It also plots it, unless file is empty.
func (e scaling) run(ctx context.Context, file string, out, log io.Writer) error {
	var means []scalingPoint
	for bits := e.maxBits; bits >= e.minBits; bits -= e.stepBits { // the longest first
		for d := 1; d <= e.maxChoices; d++ {
			for _, space := range []policies.Space{policies.OnRing, policies.OnTorus} {
				means = append(means, scalingPoint{space: space, bits: bits, d: d})
			}
		}
	}
	p := startProgress(log)
	var finished atomic.Int64
	err := sim.Each(ctx, len(means), func(_ context.Context, i int) error {
		means[i].measure(e.conns)
		p.set(float64(finished.Add(1)) / float64(len(means)))
		return nil
	})
	p.end()
	if err != nil {
		return err
	}
	e.print(out, means)
	if file == "" {
		return nil
	}
	return e.plot(file, means)
}

// measure runs trials with about this many connections in total, but at least two trials.
func (m *scalingPoint) measure(conns int) {
	n := m.hosts()
	j := sim.Jobs{Hosts: n, Conns: n, Moving: true, Policy: func() lb.Policy {
		return &policies.Geometric{Space: m.space, D: m.d, Ties: policies.ToAny}
	}}
	trials := min(max(conns/n, 2), 500)
	m.load = stat.Mean(sim.MaxLoad(j, trials, uint64(m.bits*10+m.d)), nil)
}

// loadAt returns the result for 2^bits hosts and d choices.
func loadAt(means []scalingPoint, space policies.Space, bits, d int) float64 {
	i := slices.IndexFunc(means, func(m scalingPoint) bool { return m.space == space && m.bits == bits && m.d == d })
	return means[i].load
}

const scalingIntroduction = `Consistent hashing gives each server one random point, and the region around that point.
An item is hashed to a point, too, and goes to the server of that region. Some regions are large.
With two choices, an item gets two points, and goes to the emptier of their two servers.

Here n items go to n servers, so a perfect balance would give each server 1 item.
The bars show the items on the fullest server, as the mean of several trials.
`

// spaceWords explains the spaces.
var spaceWords = []string{
	"On a ring (a circle), where a point belongs to the next server clockwise:",
	"On a torus (a square whose opposite sides meet), where a point belongs to the nearest server:",
}

// print prints a table for each space, with a row for each n, and a bar for each number of choices.
func (e scaling) print(out io.Writer, means []scalingPoint) {
	fmt.Fprint(out, scalingIntroduction)
	for s, words := range spaceWords {
		fmt.Fprintf(out, "\n%s\n", words)
		table := tabwriter.NewWriter(out, 0, 0, 4, ' ', 0)
		fmt.Fprintf(table, "%8s", "n")
		for d := 1; d <= e.maxChoices; d++ {
			fmt.Fprintf(table, "\t%s", choicesName(d))
		}
		for bits := e.minBits; bits <= e.maxBits; bits += e.stepBits {
			fmt.Fprintf(table, "\n%8d", 1<<bits)
			for d := 1; d <= e.maxChoices; d++ {
				load := loadAt(means, policies.Space(s), bits, d)
				fmt.Fprintf(table, "\t%4.1f %s", load, strings.Repeat("█", int(math.Round(load))))
			}
		}
		fmt.Fprintln(table)
		table.Flush()
	}
	growth := func(d int) float64 {
		return loadAt(means, policies.OnRing, e.maxBits, d) - loadAt(means, policies.OnRing, e.minBits, d)
	}
	fmt.Fprintf(out, "\nFrom the smallest ring to the largest, the fullest server gains %.0f items with one choice,\n", growth(1))
	fmt.Fprintf(out, "and %.0f with two. carom's policy \"geometric\" makes two choices.\n", growth(2))
}

func choicesName(d int) string {
	if d == 1 {
		return "1 choice (pure hashing)"
	}
	return fmt.Sprintf("%d choices", d)
}

// scalingCaption explains the figure.
var scalingCaption = []string{
	"Hosts and connections are hashed to points. On the ring, a circle, a point belongs to the next host clockwise. " +
		"On the torus, a square whose opposite sides meet, it belongs to the nearest host.",
	"A connection with several choices gets that many points, and goes to the least loaded of their hosts. " +
		"There are as many connections as hosts, so a perfect balance would be 1.",
}

// plot draws a panel for each space, with a line for each number of choices.
func (e scaling) plot(file string, means []scalingPoint) error {
	var plots []*plot.Plot
	for s, name := range spaceNames {
		p := chart.Axes("Consistent hashing on a "+name, "hosts", "connections at the fullest host", true, false)
		p.Y.Min = 0
		for d := 1; d <= e.maxChoices; d++ {
			if err := addMeans(p, means, policies.Space(s), d); err != nil {
				return err
			}
		}
		p.X.Max *= 2 // room for the last tick's label
		plots = append(plots, p)
	}
	shareScale(plots)
	return chart.Save(file, plots, scalingCaption...)
}

// addMeans draws the line for d choices in a space.
func addMeans(p *plot.Plot, means []scalingPoint, space policies.Space, d int) error {
	var points plotter.XYs
	for _, m := range means {
		if m.space == space && m.d == d {
			points = append(points, plotter.XY{X: float64(m.hosts()), Y: m.load})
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
	p.Add(line, dots)
	p.Legend.Add(choicesName(d), line, dots)
	return nil
}
