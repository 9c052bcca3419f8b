package forecast

import "math"

// A scale transforms loads so that errors have the same size at any load, in any unit: it
// is logarithmic for high loads, and linear near zero.
type scale struct{ unit, mean float64 }

func (s scale) to(load float64) float64 { return math.Log1p(load/s.unit) - s.mean }
func (s scale) from(z float64) float64  { return max(0, s.unit*math.Expm1(z+s.mean)) }

// data is the content of a series up to some time, on a scale.
type data struct {
	axis
	scale
	first, end int       // numbers of cells
	cells      []cell    // each weighted as one observation
	means      []float64 // of the cells; NaN for empty cells
}

func (s *Series) data(end int) *data {
	d := &data{axis: s.axis, first: s.firstObserved(), end: end}
	var sum, n float64
	for i := d.first; i < end; i++ {
		c := *s.cell(i)
		if c.count() > 0 {
			sum += c.mean()
			n++
		}
		d.cells = append(d.cells, c)
		d.means = append(d.means, c.mean())
	}
	d.unit = sum / n / 3 // the scale turns logarithmic at about a third of the mean load
	if !(d.unit > 0) {   // NaN too
		d.unit = 1
	}
	sum = 0
	for _, v := range d.means {
		if !math.IsNaN(v) {
			sum += d.to(v)
		}
	}
	d.mean = sum / max(n, 1)
	for i := range d.cells {
		d.cells[i].rescale(d.scale)
		d.means[i] = d.to(d.means[i])
	}
	return d
}

// rescale converts a cell to what it would be if its observations were on the scale, taking
// the scale as linear between them. It also weights the cell as one observation: what
// drives a load away from its rhythm lasts longer than a cell, so more observations tell
// little more about it.
func (c *cell) rescale(s scale) {
	n := c.count()
	if n == 0 {
		return
	}
	mean := c.mean()
	z := s.to(mean)
	slope := 1 / (mean + s.unit)
	c.yy = z*z + slope*slope*max(0, c.yy/n-mean*mean)
	for k := range c.xy {
		c.xy[k] = (z*c.x[k] + slope*(c.xy[k]-mean*c.x[k])) / n
	}
	for k := range c.x {
		c.x[k] /= n
	}
}

// hours returns the means of the whole hours in the data, and the number of the hour after
// them.
func (d *data) hours() (means []float64, next int) {
	perHour := d.perHour()
	firstWhole := (d.first + perHour - 1) / perHour
	next = d.end / perHour
	for hour := firstWhole; hour < next; hour++ {
		start := hour*perHour - d.first
		var sum, n float64
		for _, v := range d.means[start : start+perHour] {
			if !math.IsNaN(v) {
				sum += v
				n++
			}
		}
		means = append(means, sum/n)
	}
	return means, next
}
