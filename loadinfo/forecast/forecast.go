package forecast

import (
	"errors"
	"math"
	"time"

	"github.com/carom-dpr/carom/internal/load/holtwinters"
)

// A Forecast predicts a load; [Model.Fit] makes one.
type Forecast struct {
	axis
	scale
	model      *Model
	first, end int         // numbers of the observed cells
	weights    []float64   // of the grid's points in the mean
	basis      [][]float64 // from Lanczos's method, to compute variances
	diag, off  []float64   // the diagonal and the off-diagonal of the regression's matrix in that basis
	hours      []float64   // the smoothing's forecasts for two weeks
	next       int         // the number of the hour with which these begin
}

// A Prediction is about the mean load over a step of the series, in the unit of the
// observations. It says nothing about peaks that are shorter than a step.
type Prediction struct {
	// Median is the value that the load is as likely to exceed as to stay below. The expected value is somewhat
	// higher, since a load can be farther above the median than below it.
	Median float64
	// Band80 and Band95 are the lower and upper bounds that contain the load with a probability of 80 % and 95 %.
	Band80, Band95 [2]float64
}

// Fit returns the forecast that follows from a series, and does not keep the series. It takes a few
// hundredths of a second for a thousand cells. It fails if the series has no observations.
func (m *Model) Fit(s *Series) (*Forecast, error) {
	if s.end == 0 {
		return nil, errors.New("series: it has no observations")
	}
	return m.fit(s, s.end), nil
}

// fit makes the forecast from what was known before the cell end.
func (m *Model) fit(s *Series, end int) *Forecast {
	d := s.data(end)
	f := &Forecast{axis: s.axis, scale: d.scale, model: m, first: d.first, end: end}
	hours, next := d.hours()
	perDay := s.perDay() / s.perHour()
	smoothing := holtwinters.Learn(hours, perDay)
	f.hours = smoothing.Forecast(hours, perDay, 14*perDay)
	f.next = next
	f.regress(newRegression(d.cells))
	return f
}

// regress solves for the mean, and keeps what is needed for the variances of the next day
// (Pleiss, Gardner, Weinberger and Wilson, Constant-Time Predictive Distributions for
// Gaussian Processes, ICML 2018).
func (f *Forecast) regress(r *regression) {
	const (
		tolerance    = 1e-5
		lanczosSteps = 100
	)
	r.noise = f.model.noise()
	r.k = newToeplitz(len(r.b), func(cells int) float64 { return f.model.covariance(f.days(float64(cells))) })
	f.weights = make([]float64, len(r.b))
	r.solve(f.weights, r.b, tolerance)
	r.mulLower(f.weights)

	// The basis starts from a random mix of the next day's hours, so that their variances are the most exact.
	start := make([]float64, len(r.b))
	for hour, sign := range randomSigns(1, 24)[0] {
		add(start, sign, f.covariances(f.end+hour*f.perDay()/24))
	}
	r.mulUpper(start)
	f.basis, f.diag, f.off = r.lanczos(start, lanczosSteps)
	for _, q := range f.basis {
		r.mulLower(q)
	}
}

// covariances returns the covariances between the middle of a cell and the grid's points.
func (f *Forecast) covariances(cell int) []float64 {
	const firstMiddle = 1.5 // the first cell is between the grid's points 1 and 2
	out := make([]float64, len(f.weights))
	for i := range out {
		out[i] = f.model.covariance(f.days(float64(cell-f.first-i) + firstMiddle))
	}
	return out
}

// process returns the mean and standard deviation of the Gaussian process in a cell.
func (f *Forecast) process(cell int) (mean, deviation float64) {
	c := f.covariances(cell)
	variance := f.model.covariance(0)
	pivot := 1.0
	last := 0.0
	for i, q := range f.basis { // subtract what the data explain, by elimination
		off := 0.0
		if i > 0 {
			off = f.off[i-1]
		}
		last = dot(q, c) - off/pivot*last
		pivot = f.diag[i] - off/pivot*off
		variance -= last * last / pivot
	}
	return dot(c, f.weights), math.Sqrt(max(variance, 0) + f.model.noise())
}

// smoothed returns the smoothing's forecast for a cell.
func (f *Forecast) smoothed(cell int) float64 {
	i := cell/f.perHour() - f.next
	week := len(f.hours) / 2
	if i >= 2*week {
		i = week + i%week // after that the forecast repeats weekly
	}
	return f.hours[max(i, 0)]
}

// predict returns the mean and standard deviation in a cell, on the scale.
func (f *Forecast) predict(cell int) (mean, deviation float64) {
	mean, deviation = f.process(cell)
	if cell >= f.end {
		mean = (mean + f.smoothed(cell)) / 2
	}
	return mean, deviation
}

// At returns the prediction for a time. For times that the series covers, it returns the
// observed load without noise.
func (f *Forecast) At(t time.Time) Prediction {
	mean, deviation := f.predict(f.cellAt(t))
	band := func(i int) [2]float64 {
		half := f.model.bands[i] * deviation
		return [2]float64{f.from(mean - half), f.from(mean + half)}
	}
	return Prediction{Median: f.from(mean), Band80: band(0), Band95: band(1)}
}

// PValue returns the probability, from 0 to 1, that the load at a time is at least as far from the prediction
// as value is. A small result marks an anomaly.
func (f *Forecast) PValue(t time.Time, value float64) float64 {
	above := f.probAbove(f.cellAt(t), value)
	return 2 * min(above, 1-above)
}

// probAbove returns the probability that the load reaches the given value. Errors are assumed
// to be normal, except for the widths of the bands.
func (f *Forecast) probAbove(cell int, load float64) float64 {
	mean, deviation := f.predict(cell)
	z := (f.to(load) - mean) / deviation
	distance := math.Abs(z)

	// Stretch the distance, piecewise linearly, so that the edges of the bands fall on those of a normal distribution.
	inner, outer := f.model.bands[0], f.model.bands[1]
	normal := distance / inner * normalBands[0]
	if distance > inner {
		towardsOuter := (distance - inner) / (outer - inner)
		normal = normalBands[0] + towardsOuter*(normalBands[1]-normalBands[0])
	}
	return math.Erfc(math.Copysign(normal, z)/math.Sqrt2) / 2
}
