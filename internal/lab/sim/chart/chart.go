// Package chart draws plots in a common style, for simulated and measured results.
package chart

import (
	"bytes"
	"image/color"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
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
	mostSteps := 8
	if high >= 1000 { // longer labels would touch
		mostSteps = 6
	}
	least := (high - low) / float64(mostSteps)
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
			ticks = append(ticks, plot.Tick{Value: x, Label: tickLabel(x)})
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
				ticks = append(ticks, plot.Tick{Value: x, Label: tickLabel(x)})
			}
		}
	}
	return ticks
}

// tickLabel writes a number without an exponent, and without the error of binary fractions.
func tickLabel(x float64) string {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(x, 'g', 6, 64), 64) // it was a number
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// The size of a panel.
const (
	width  = 4.6 * vg.Inch
	height = 3.4 * vg.Inch
)

// The sizes of a caption. A browser chooses the font, so a letter's width is that of a wide one.
const (
	captionFont   vg.Length = 9
	captionLine             = 1.3 * captionFont
	captionLetter           = 0.54 * captionFont
)

// wrap breaks each paragraph into lines of at most this many letters.
func wrap(paragraphs []string, letters int) (lines []string) {
	for _, paragraph := range paragraphs {
		line := ""
		for word := range strings.FieldsSeq(paragraph) {
			switch {
			case line == "":
				line = word
			case len(line)+1+len(word) <= letters:
				line += " " + word
			default:
				lines = append(lines, line)
				line = word
			}
		}
		lines = append(lines, line)
	}
	return lines
}

// Save draws panels, two in a row, to an SVG or PNG file. Below them it writes the caption's paragraphs,
// which explain the figure to a reader who sees nothing else.
func Save(file string, plots []*plot.Plot, caption ...string) error {
	const pad = 8 // points; a browser may have a wider font
	across := min(len(plots), 2)
	down := (len(plots) + across - 1) / across
	w, h := vg.Length(across)*width, vg.Length(down)*height
	lines := wrap(caption, int((w-2*pad)/captionLetter))
	var below vg.Length
	if len(lines) > 0 {
		below = vg.Length(len(lines))*captionLine + 2*pad
	}
	h += below
	format := "svg"
	if filepath.Ext(file) == ".png" {
		format = "png"
	}
	canvas, err := draw.NewFormattedCanvas(w, h, format)
	if err != nil {
		return err
	}
	tiles := draw.Tiles{Rows: down, Cols: across, PadX: 2 * pad, PadY: pad, PadTop: pad, PadLeft: pad, PadRight: pad, PadBottom: below}
	at := draw.New(canvas)
	at.SetColor(color.White) // the page may be dark
	at.Fill(at.Path())
	for i, p := range plots {
		p.Draw(tiles.At(at, i%across, i/across))
	}
	style := plots[0].X.Label.TextStyle
	style.Font.Size = captionFont
	style.XAlign = draw.XLeft
	style.YAlign = draw.YTop
	for i, line := range lines {
		at.FillText(style, vg.Point{X: pad, Y: below - pad - vg.Length(i)*captionLine}, line)
	}
	var picture bytes.Buffer
	if _, err := canvas.WriteTo(&picture); err != nil {
		return err
	}
	return os.WriteFile(file, picture.Bytes(), 0o666)
}
