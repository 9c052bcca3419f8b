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
	sum, n := 0.0, 0.0
	for i := d.first; i < end; i++ {
		c := *s.cell(i)
		if c.x[0] > 0 {
			sum, n = sum+c.xy[0]/c.x[0], n+1
		}
		d.cells = append(d.cells, c)
		d.means = append(d.means, c.xy[0]/c.x[0]) // 0/0 is NaN
	}
	d.unit = sum / n / 3
	if !(d.unit > 0) { // NaN too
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
	n := c.x[0]
	if n == 0 {
		return
	}
	mean := c.xy[0] / n
	z, slope := s.to(mean), 1/(mean+s.unit)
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
	cells := d.perHour()
	for i := (d.first + cells - 1) / cells; (i+1)*cells <= d.end; i++ {
		sum, n := 0.0, 0.0
		for _, v := range d.means[i*cells-d.first : (i+1)*cells-d.first] {
			if !math.IsNaN(v) {
				sum, n = sum+v, n+1
			}
		}
		means = append(means, sum/n)
	}
	return means, d.end / cells
}
