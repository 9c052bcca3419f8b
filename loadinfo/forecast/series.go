package forecast

import (
	"fmt"
	"math"
	"time"
)

const (
	day  = 24 * time.Hour
	week = 7 * day
	// maxCells limits the memory of a series to 100 MB.
	maxCells = 1 << 20
)

// A Series stores observations of a load, in cells of equal duration. It takes 96 bytes for each cell,
// whatever the number of observations. Observations older than its cells are forgotten. Use it in one
// goroutine at a time.
type Series struct {
	axis
	cells []cell // a ring: cell number i is at index i modulo the length
	end   int    // the number of the cell after the latest observation
}

// An axis divides time into numbered cells.
type axis struct {
	start time.Time
	step  time.Duration
}

// position returns the position of a time, in cells from the start.
func (a axis) position(t time.Time) float64 { return float64(t.Sub(a.start)) / float64(a.step) }

// cellAt returns the number of the cell that contains a time.
func (a axis) cellAt(t time.Time) int { return int(math.Floor(a.position(t))) }

// time returns the start of a cell.
func (a axis) time(cell int) time.Time { return a.start.Add(time.Duration(cell) * a.step) }

// days converts a number of cells to days.
func (a axis) days(cells float64) float64 { return cells * float64(a.step) / float64(day) }

// perDay returns the number of cells in a day.
func (a axis) perDay() int { return int(day / a.step) }

// perHour returns how many cells the smoothing combines into one: those of an hour, if an
// hour is a multiple of the step.
func (a axis) perHour() int {
	if time.Hour%a.step != 0 {
		return 1
	}
	return int(time.Hour / a.step)
}

// A cell has the moments of its observations: sums over their positions x in the cell, from
// 0 to 1, and their values y. A fit with cubic interpolation needs nothing else.
type cell struct {
	x  [7]float64 // of 1, x, x² to x⁶
	xy [4]float64 // of y, xy, x²y, x³y
	yy float64
}

// count returns the number of observations.
func (c *cell) count() float64 { return c.x[0] }

// mean returns the mean of the observations, or NaN if there are none.
func (c *cell) mean() float64 { return c.xy[0] / c.count() }

// NewSeries returns an empty series that begins at start and keeps the latest cells, each
// step long. A day must be a multiple of the step.
func NewSeries(start time.Time, step time.Duration, cells int) (*Series, error) {
	switch {
	case step <= 0 || day%step != 0:
		return nil, fmt.Errorf("step %v: a day must be a multiple of it", step)
	case cells < 1 || cells > maxCells:
		return nil, fmt.Errorf("cells %d: a series has 1 to %d of them; take a longer step for a longer time", cells, maxCells)
	}
	return &Series{axis: axis{start, step}, cells: make([]cell, cells)}, nil
}

// Add adds an observation. Order and gaps do not matter. It refuses a negative value or NaN, a time before
// the oldest cell, and a time so far ahead that all cells would be lost.
func (s *Series) Add(at time.Time, value float64) error {
	if !(value >= 0 && value <= math.MaxFloat32) {
		return fmt.Errorf("value %v at %v: a load is a number from 0 to %g", value, at, math.MaxFloat32)
	}
	i := s.cellAt(at)
	if first := s.first(); i < first {
		return fmt.Errorf("time %v: the series begins at %v", at, s.time(first))
	}
	if i-s.end >= len(s.cells) && s.end > 0 {
		return fmt.Errorf("time %v: the series ends at %v and would lose all its data; if the time is right, begin a new series", at, s.time(s.end))
	}
	s.end = max(s.end, i+1-len(s.cells)) // has an effect only for the first observation
	for ; s.end <= i; s.end++ {
		*s.cell(s.end) = cell{}
	}
	s.cell(i).add(s.position(at)-float64(i), value)
	return nil
}

func (c *cell) add(x, y float64) {
	power := 1.0 // x to the k
	for k := range c.x {
		c.x[k] += power
		if k < len(c.xy) {
			c.xy[k] += power * y
		}
		power *= x
	}
	c.yy += y * y
}

func (s *Series) cell(i int) *cell { return &s.cells[i%len(s.cells)] }

// first returns the number of the oldest cell.
func (s *Series) first() int { return max(0, s.end-len(s.cells)) }

// firstObserved returns the number of the oldest cell with an observation, since a series may begin
// long before it.
func (s *Series) firstObserved() int {
	i := s.first()
	for i < s.end && s.cell(i).count() == 0 {
		i++
	}
	return i
}
