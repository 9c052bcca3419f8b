package main

import (
	"fmt"
	"image/color"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"gonum.org/v1/gonum/stat"
	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"

	"github.com/carom-dpr/carom/internal/lab/sim/chart"
)

// lastDays returns the first step of what is drawn.
func (r *replay) lastDays() int { return len(r.means) - min(4*r.perDay, len(r.means)) }

// savePlot draws the last days into a file.
func (r *replay) savePlot(file string) error {
	p := chart.Axes("A server's load, and its forecast from the day before", "days", r.unit, false, false)
	var actual, expected, upper, lower plotter.XYs
	for i := r.lastDays(); i < len(r.means); i++ {
		x := float64(i-r.lastDays()) / float64(r.perDay)
		if v := r.means[i]; !math.IsNaN(v) {
			actual = append(actual, plotter.XY{X: x, Y: v})
		}
		if f, ok := r.forecasts[i]; ok {
			expected = append(expected, plotter.XY{X: x, Y: f.Median})
			upper = append(upper, plotter.XY{X: x, Y: f.Band95[1]})
			lower = append(lower, plotter.XY{X: x, Y: f.Band95[0]})
		}
	}
	slices.Reverse(lower)
	band, err := plotter.NewPolygon(append(upper, lower...))
	if err != nil {
		return fmt.Errorf("-plot: %w", err)
	}
	band.Color = color.NRGBA{86, 180, 233, 90}
	band.LineStyle.Width = 0
	p.Add(band)
	p.Legend.Add("95 % band", band)
	for i, l := range []struct {
		name string
		line plotter.XYs
	}{{"forecast", expected}, {"actual", actual}} {
		line, err := plotter.NewLine(l.line)
		if err != nil {
			return fmt.Errorf("-plot: %w", err)
		}
		line.Color = chart.Colours[i]
		p.Add(line)
		p.Legend.Add(l.name, line)
	}
	p.Y.Min = 0
	p.Y.Max = 1.2 * p.Y.Max // room for the legend
	return chart.Save(file, []*plot.Plot{p}, r.caption()...)
}

// caption compares the last days with all days. The values outside the band come in runs, so a few days
// can be far from 95 %.
func (r *replay) caption() []string {
	var steps, above, below float64
	for i := r.lastDays(); i < len(r.means); i++ {
		f, ok := r.forecasts[i]
		if !ok || math.IsNaN(r.means[i]) {
			continue
		}
		steps++
		switch {
		case r.means[i] > f.Band95[1]:
			above++
		case r.means[i] < f.Band95[0]:
			below++
		}
	}
	percent := 100 / max(steps, 1)
	return []string{
		fmt.Sprintf("Of all values that were forecast, %.1f %% are inside the 95 %% band.", 100*r.result().Inside.In95),
		fmt.Sprintf("In these last days %.0f %% are above it, and %.0f %% below.", percent*above, percent*below),
		fmt.Sprintf("The days' mean loads are %s; a week earlier they were %s.", r.dailyMeans(0), r.dailyMeans(7)),
		"Each day is forecast at midnight, so the forecast lags behind a new trend.",
	}
}

// dailyMeans lists the mean load of each day that is drawn, or of those that are some days earlier.
func (r *replay) dailyMeans(daysEarlier int) string {
	from := r.lastDays() - daysEarlier*r.perDay
	to := len(r.means) - daysEarlier*r.perDay
	var list []string
	for values := range slices.Chunk(r.means[from:to], r.perDay) {
		known := slices.DeleteFunc(slices.Clone(values), math.IsNaN)
		if len(known) == 0 {
			list = append(list, "unknown")
			continue
		}
		mean := stat.Mean(known, nil)
		if mean < 10 {
			list = append(list, fmt.Sprintf("%.2g", mean))
		} else {
			list = append(list, fmt.Sprintf("%.0f", mean))
		}
	}
	return strings.Join(list, ", ")
}

// printChart shows the last days with a column for each step: actual values (o), the forecast
// (-) and the band of 95 % (.).
func (r *replay) printChart(out io.Writer) {
	const rows = 20
	from := r.lastDays()
	top := math.SmallestNonzeroFloat32
	columns := len(r.means) - from
	for i := from; i < len(r.means); i++ {
		for _, value := range []float64{r.forecasts[i].Band95[1], r.means[i]} {
			if !math.IsNaN(value) { // a gap in the data
				top = max(top, value)
			}
		}
	}
	picture := make([][]byte, rows)
	for i := range picture {
		picture[i] = []byte(strings.Repeat(" ", columns))
	}
	row := func(v float64) int { return rows - 1 - int(v/top*(rows-1)+0.5) }
	for x := range columns {
		if p, ok := r.forecasts[from+x]; ok {
			for y := row(p.Band95[1]); y <= row(p.Band95[0]); y++ {
				picture[y][x] = '.'
			}
			picture[row(p.Median)][x] = '-'
		}
		if v := r.means[from+x]; !math.IsNaN(v) {
			picture[row(v)][x] = 'o'
		}
	}
	begin := r.start.Add(time.Duration(from) * r.step)
	fmt.Fprintf(out, "The %s from %s on. A column is %.0f minutes.\n", r.unit, begin.Format("2006-01-02 15:04"), r.step.Minutes())
	// The labels are as short as they can be, so that four days of hours fit into 100 columns.
	decimals := max(0, int(math.Ceil(-math.Log10(top/(rows-1)))))
	labelWidth := len(strconv.FormatFloat(top, 'f', decimals, 64))
	for y, line := range picture {
		fmt.Fprintf(out, "%*.*f|%s\n", labelWidth, decimals, top*float64(rows-1-y)/(rows-1), line)
	}
	fmt.Fprint(out, "o what happened   - the forecast   . the band that should contain 95 % of the values\n\n")
	fmt.Fprintf(out, "%s\n\n", strings.Join(r.caption(), "\n"))
}
