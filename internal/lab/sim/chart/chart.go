// Package chart draws plots in a common style, for simulated and measured results.
package chart

import (
	"image/color"
	"math"
	"os"
	"path/filepath"
	"strconv"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgimg"
	"gonum.org/v1/plot/vg/vgsvg"
)

// Colours that people with colour blindness can distinguish (Okabe and Ito).
var Colours = []color.RGBA{
	{0, 114, 178, 255}, {213, 94, 0, 255}, {0, 158, 115, 255}, {204, 121, 167, 255},
	{86, 180, 233, 255}, {230, 159, 0, 255}, {0, 0, 0, 255}, {120, 120, 120, 255},
}

// Axes makes an empty plot, with logarithmic axes if requested.
func Axes(title, x, y string, logX, logY bool) *plot.Plot {
	out := plot.New()
	out.Title.Text, out.X.Label.Text, out.Y.Label.Text = title, x, y
	out.Title.TextStyle.Font.Size = vg.Points(10)
	out.Legend.Top, out.Legend.Left, out.Legend.TextStyle.Font.Size = true, true, vg.Points(8)
	out.Legend.Padding = vg.Points(2)
	out.X.Label.TextStyle.Font.Size = vg.Points(10)
	out.Y.Label.TextStyle.Font.Size = vg.Points(10)
	out.Add(plotter.NewGrid())
	out.X.Tick.Marker = roundTicks{}
	out.Y.Tick.Marker = roundTicks{}
	if logX {
		out.X.Scale, out.X.Tick.Marker = plot.LogScale{}, logTicks{}
	}
	if logY {
		out.Y.Scale, out.Y.Tick.Marker = plot.LogScale{}, logTicks{}
	}
	return out
}

// MakeRoomForLegend extends the y axis, so that a legend of a few lines covers no data. Call it after adding the data.
func MakeRoomForLegend(p *plot.Plot) {
	const room = 0.33 // as a share of the data's height
	if _, isLog := p.Y.Scale.(plot.LogScale); isLog {
		p.Y.Max *= math.Pow(p.Y.Max/p.Y.Min, room)
		return
	}
	p.Y.Max += room * (p.Y.Max - p.Y.Min)
}

// roundTicks marks the multiples of a round step, such as 0, 20, 40. The library's own choice may be 20, 80, 140.
type roundTicks struct{}

// Ticks implements plot.Ticker.
func (roundTicks) Ticks(low, high float64) (ticks []plot.Tick) {
	const mostSteps = 8
	least := (high - low) / mostSteps
	decade := math.Pow(10, math.Floor(math.Log10(least)))
	step := 10 * decade
	for _, factor := range []float64{5, 2, 1} {
		if factor*decade >= least {
			step = factor * decade
		}
	}
	first := math.Ceil(low / step)
	for i := range mostSteps + 1 {
		if x := (first + float64(i)) * step; x <= high {
			ticks = append(ticks, plot.Tick{Value: x, Label: strconv.FormatFloat(x, 'g', 6, 64)})
		}
	}
	return ticks
}

// logTicks marks 1, 2 and 5 in each decade, or only the decades if there are many.
type logTicks struct{}

// Ticks implements plot.Ticker.
func (logTicks) Ticks(low, high float64) (ticks []plot.Tick) {
	steps := []float64{1, 2, 5}
	if high > 1e3*low {
		steps = steps[:1]
	}
	for decade := math.Pow(10, math.Floor(math.Log10(low))); decade <= high; decade *= 10 {
		for _, step := range steps {
			if x := step * decade; x >= low && x <= high {
				ticks = append(ticks, plot.Tick{Value: x, Label: strconv.FormatFloat(x, 'g', 4, 64)})
			}
		}
	}
	return ticks
}

// The size of a panel.
const (
	width  = 4.6 * vg.Inch
	height = 3.4 * vg.Inch
)

// Save draws panels, two in a row, to an SVG or PNG file.
func Save(file string, plots []*plot.Plot) error {
	across := min(len(plots), 2)
	down := (len(plots) + across - 1) / across
	w, h := vg.Length(across)*width, vg.Length(down)*height
	var canvas interface {
		vg.CanvasSizer
		vg.CanvasWriterTo
	}
	if filepath.Ext(file) == ".png" {
		canvas = vgimg.PngCanvas{Canvas: vgimg.New(w, h)}
	} else {
		canvas = vgsvg.New(w, h)
	}
	const pad = 8 // points; a browser may have a wider font
	tiles := draw.Tiles{Rows: down, Cols: across, PadX: 2 * pad, PadY: pad, PadTop: pad, PadLeft: pad, PadRight: pad}
	at := draw.New(canvas)
	at.SetColor(color.White) // the page may be dark
	at.Fill(at.Path())
	for i, p := range plots {
		p.Draw(tiles.At(at, i%across, i/across))
	}
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	if _, err := canvas.WriteTo(f); err != nil {
		f.Close()
		return err
	}
	return f.Close()
}
