package forecast

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
)

// A kernel lists the components that a load may have. Their sizes are learned.
type kernel []part

// A part is a component of a load. It has similar values at times that are close to each
// other, or a number of periods apart; the longer ago, the less similar. All fields are in
// days, except the roughness within a period.
type part struct{ period, roughness, decay float64 }

// webKernel returns a kernel for services that people use: daily and weekly rhythms that change
// over the months, and fluctuations of hours, days and months.
func webKernel() kernel {
	return kernel{
		{period: 1, roughness: 0.7, decay: 30},
		{period: 1, roughness: 0.7, decay: 400},
		{period: 7, roughness: 0.15, decay: 400},
		{decay: 0.15},
		{decay: 1},
		{decay: 50},
	}
}

// covariance returns the covariance of two times at a distance in days, for a variance of
// 1.
func (p part) covariance(days float64) float64 {
	days = math.Abs(days)
	exponent := -days / p.decay
	if p.period > 0 {
		s := math.Sin(math.Pi*days/p.period) / p.roughness
		exponent -= 2 * s * s
	}
	return math.Exp(exponent)
}

// spectra returns the eigenvalues of each part's covariance on a grid, for variances of 1.
func (k kernel) spectra(points int, a axis) (parts [][]float64) {
	for _, p := range k {
		t := newToeplitz(points, func(cells int) float64 { return p.covariance(a.days(float64(cells))) })
		parts = append(parts, t.values)
	}
	return parts
}

// A Model has the parameters that [Learn] found for a load. It stays useful while the series grows.
type Model struct {
	kernel    kernel
	variances []float64  // of the kernel's parts, and of the noise
	bands     [2]float64 // half the widths of the 80 and 95 % bands, in standard deviations
}

var errShort = errors.New("series: learning needs at least four days of observations")

// Learn learns how large the daily and weekly rhythms and the fluctuations of a series are. That takes
// seconds for a few thousand cells. It returns an error if the series is shorter than four days, or if ctx
// ends.
func Learn(ctx context.Context, s *Series) (*Model, error) {
	days := (s.end - s.firstObserved()) / s.perDay()
	if days < 4 {
		return nil, errShort
	}
	m := &Model{kernel: webKernel()}
	if err := m.fitVariances(ctx, s.data(s.end)); err != nil {
		return nil, err
	}
	const maxCalibrationDays = 14
	return m, m.calibrate(ctx, s, min(maxCalibrationDays, days/2))
}

// covariance returns the covariance of two times at a distance in days.
func (m *Model) covariance(days float64) (sum float64) {
	for i, p := range m.kernel {
		sum += m.variances[i] * p.covariance(days)
	}
	return sum
}

// noise returns the variance of the differences between neighbouring cells.
func (m *Model) noise() float64 { return m.variances[len(m.kernel)] }

// fitVariances finds the variances with the greatest marginal likelihood. Each step multiplies a
// variance by the square root of a ratio: how much of that part the data have, over how
// much they are expected to have (Zhou, Hu, Zhou and Lange, MM Algorithms for Variance
// Components Models, 2019). The expected amount is a trace, estimated with random signs; no
// determinant is needed.
func (m *Model) fitVariances(ctx context.Context, d *data) error {
	const (
		samples = 6 // vectors of random signs
		steps   = 50
	)
	r := newRegression(d.cells)
	parts := m.kernel.spectra(len(r.b), d.axis)
	noise := len(parts)           // the noise's index, after those of the parts
	least := 1e-3*r.yy/r.n + 1e-9 // a lower variance would never grow again, and would make solving slow
	evenShare := r.yy / r.n / float64(len(parts)+1)
	m.variances = slices.Repeat([]float64{max(least, evenShare)}, len(parts)+1)
	signs := randomSigns(samples, len(r.b))
	solved := make([][]float64, samples)
	for i := range solved {
		solved[i] = make([]float64, len(r.b))
	}
	x := make([]float64, len(r.b))
	for range steps {
		r.set(parts, m.variances)
		r.solve(x, r.b, 1e-3)
		observed := r.shares(parts, x, x)
		expected := make([]float64, len(parts)+1)
		for i, z := range signs {
			r.solve(solved[i], z, 1e-2)
			add(expected, 1./samples, r.shares(parts, solved[i], z))
		}
		observed[noise] += max(0, r.yy-dot(r.b, r.b)) / (r.noise * r.noise)
		expected[noise] += (r.n - float64(len(r.b))) / r.noise
		for i, v := range m.variances {
			m.variances[i] = max(least, v*math.Sqrt(observed[i]/max(expected[i], 1e-9)))
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

func randomSigns(vectors, length int) [][]float64 {
	rng := rand.New(rand.NewPCG(1, 2)) // the same at each call, so results are reproducible
	signs := make([][]float64, vectors)
	for i := range signs {
		for range length {
			signs[i] = append(signs[i], float64(rng.IntN(2)*2-1))
		}
	}
	return signs
}

// normalBands has half the widths of the 80 and 95 % bands if errors are as expected.
var normalBands = [2]float64{1.2816, 1.96}

// calibrate forecasts each of the last days from those before it, and picks the bands that would have been right.
func (m *Model) calibrate(ctx context.Context, s *Series, days int) error {
	var errs []float64 // in standard deviations
	perDay := s.perDay()
	for end := s.end - days*perDay; end < s.end; end += perDay {
		f := m.fit(s, end)
		for i := end; i < end+perDay; i += max(1, perDay/24) {
			if c := s.cell(i); c.count() > 0 {
				mean, deviation := f.predict(i)
				errs = append(errs, math.Abs(f.to(c.mean())-mean)/deviation)
			}
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	m.bands = normalBands
	if len(errs) == 0 {
		return nil
	}
	slices.Sort(errs)
	// A little more than 80 and 95 %, since errors within a day are similar.
	m.bands[0] = max(errs[len(errs)*810/1000], 0.1)
	m.bands[1] = max(errs[len(errs)*965/1000], 1.1*m.bands[0])
	return nil
}
