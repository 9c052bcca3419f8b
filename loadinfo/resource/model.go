package resource

import (
	"math"
	"time"
)

// A Model predicts a resource's use from its samples. Its methods must not be called by two
// goroutines at once.
type Model interface {
	// Observe adds a sample; samples come in order of time.
	Observe(x float64, at time.Time)
	// Forecast returns the expected use at a time after the last sample, and its standard
	// deviation, NaN if the model does not know it. Before the first sample, both are NaN.
	Forecast(at time.Time) (mean, deviation float64)
}

// A rescaler is a Model that can multiply all of its past samples by a factor.
type rescaler interface {
	rescale(factor float64)
}

// lastValue is the default model: it predicts the last sample. It suits uses that do not fluctuate, such as memory.
type lastValue struct {
	x       float64
	started bool
}

// Observe implements Model.
func (m *lastValue) Observe(x float64, _ time.Time) { *m = lastValue{x: x, started: true} }

// Forecast implements Model.
func (m *lastValue) Forecast(time.Time) (mean, deviation float64) {
	if !m.started {
		return math.NaN(), math.NaN()
	}
	return m.x, math.NaN()
}

// EWMA averages the samples, each weighted by exp(-age/Memory). It suits uses that
// fluctuate around a slowly moving level, such as CPU. It lags by about Memory.
type EWMA struct {
	// Memory is the age at which a sample's weight is 1/e; 0 means 5 s.
	Memory time.Duration

	mean, variance float64
	last           time.Time
	started        bool
}

// ewmaMemory smooths the scheduler's noise, but follows a sudden load within seconds.
const ewmaMemory = 5 * time.Second

// Observe implements Model. It ignores a sample that is not finite, which would never fade.
func (m *EWMA) Observe(x float64, at time.Time) {
	if math.IsNaN(x) || math.IsInf(x, 0) {
		return
	}
	if !m.started {
		m.mean = x
		m.last = at
		m.started = true
		return
	}
	keep := decayWeight(at.Sub(m.last), m.Memory, ewmaMemory)
	d := x - m.mean
	m.mean += (1 - keep) * d
	m.variance = keep * (m.variance + (1-keep)*d*d)
	m.last = at
}

func (m *EWMA) rescale(factor float64) {
	m.mean *= factor
	m.variance *= factor * factor
}

// decayWeight returns the weight that a sample still has after d.
func decayWeight(d, memory, def time.Duration) float64 {
	if memory <= 0 {
		memory = def
	}
	return math.Exp(-float64(max(d, 0)) / float64(memory))
}

// Forecast implements Model.
func (m *EWMA) Forecast(time.Time) (mean, deviation float64) {
	if !m.started {
		return math.NaN(), math.NaN()
	}
	return m.mean, math.Sqrt(m.variance)
}

// AR1 fits an autoregressive process of order 1, x' - mean = r (x - mean) + noise, to
// evenly spaced samples. It suits uses that return to their level after each excursion,
// such as a queue. The forecast n periods after the last sample is mean + r^n (x - mean),
// with the deviation s sqrt(1 - r^(2n)), where s is the standard deviation of the samples,
// as in an Ornstein-Uhlenbeck process.
//
// One period ahead, the forecast's error is sqrt((1+r)/2) times the error of repeating the
// last sample: a large gain if r is small, none if it is near 1.
type AR1 struct {
	// Memory is the number of samples after which a sample's weight is 1/e; 0 means 200. It
	// takes a few hundred samples to estimate a correlation.
	Memory float64

	n              float64 // the sum of the samples' weights
	mean, variance float64
	covariance     float64   // of successive samples
	x              float64   // the last sample
	last           time.Time // when it was taken
	period         float64   // the moving average of the time between samples, in seconds
	samples        int
}

const arMemory = 200

// Observe implements Model. It ignores a sample that is not finite, which would never fade.
func (m *AR1) Observe(x float64, at time.Time) {
	if math.IsNaN(x) || math.IsInf(x, 0) {
		return
	}
	memory := m.Memory
	if memory <= 0 || math.IsNaN(memory) {
		memory = arMemory
	}
	m.n = m.n*math.Exp(-1/memory) + 1
	share := 1 / m.n // like a plain mean at first, then like an EWMA
	lastOffset := m.x - m.mean
	offset := x - m.mean
	m.mean += share * offset
	newOffset := x - m.mean // from the updated mean, as in Welford's algorithm
	m.variance += share * (offset*newOffset - m.variance)
	if m.samples > 0 {
		m.covariance += share * (lastOffset*newOffset - m.covariance)
		gap := at.Sub(m.last).Seconds()
		window := max(int(memory), 1)
		gapsAveraged := min(m.samples, window)
		m.period += (gap - m.period) / float64(gapsAveraged)
	}
	m.x = x
	m.last = at
	m.samples++
}

func (m *AR1) rescale(factor float64) {
	m.x *= factor
	m.mean *= factor
	m.variance *= factor * factor
	m.covariance *= factor * factor
}

// correlation returns the correlation of successive samples.
func (m *AR1) correlation() float64 {
	if !(m.variance > 0) {
		return 0
	}
	return min(max(m.covariance/m.variance, 0), 1)
}

// minSamples is how many samples a useful fit takes.
const minSamples = 10

// Forecast implements Model.
func (m *AR1) Forecast(at time.Time) (mean, deviation float64) {
	switch {
	case m.samples == 0:
		return math.NaN(), math.NaN()
	case m.samples < minSamples || !(m.period > 0):
		return m.x, math.NaN()
	}
	ahead := max(at.Sub(m.last).Seconds(), 0) / m.period
	r := math.Pow(m.correlation(), ahead)
	return m.mean + r*(m.x-m.mean), math.Sqrt(max(m.variance, 0) * (1 - r*r))
}
