package forecast

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// seriesOf returns a series with one observation in the middle of each cell. NaN leaves a gap.
func seriesOf(t *testing.T, step time.Duration, loads ...float64) *Series {
	s, err := NewSeries(monday, step, len(loads))
	require.NoError(t, err)
	for i, v := range loads {
		if !math.IsNaN(v) {
			require.NoError(t, s.Add(s.time(i).Add(step/2), v))
		}
	}
	return s
}

func TestWholeHours(t *testing.T) {
	gap := math.NaN()
	d := seriesOf(t, 30*time.Minute, gap, 1, 2, 4, gap, 8, 9, 12).data(8)
	require.InDelta(t, 6.0/3, d.unit, 1e-12)
	require.InDelta(t, 0, d.to(1)+d.to(2)+d.to(4)+d.to(8)+d.to(9)+d.to(12), 1e-12)
	require.Zero(t, d.cells[3])
	want := []float64{(d.to(2) + d.to(4)) / 2, d.to(8), (d.to(9) + d.to(12)) / 2}
	means, next := d.hours()
	require.InDeltaSlice(t, want, means, 1e-12)
	require.Equal(t, 4, next)
	require.Len(t, means, len(want))
	require.Len(t, d.cells, 7, "from the first observation to the end")
	means, _ = seriesOf(t, 30*time.Minute, 0, 0, 0).data(3).hours()
	require.Equal(t, []float64{0}, means)
}

func TestRescaleMatchesScaledObservations(t *testing.T) {
	s := scale{unit: 30, mean: 1.45}
	var got, want cell
	for x, y := range map[float64]float64{0.2: 99, 0.9: 101} {
		got.add(x, y)
		want.add(x, s.to(y))
	}
	got.rescale(s)
	scaleBy(want.x[:], 0.5)
	scaleBy(want.xy[:], 0.5)
	require.InEpsilonSlice(t, want.x[:], got.x[:], 1e-12)
	require.InEpsilonSlice(t, want.xy[:], got.xy[:], 0.01)
	require.InEpsilon(t, want.yy/2, got.yy, 0.01)
}

// The matrix is the sum of its parts, so the shares must add up to x'My.
func TestSharesAddUp(t *testing.T) {
	s := seriesOf(t, time.Hour, 1, 5, 2, 7, 3)
	r := newRegression(s.cells)
	require.Equal(t, []float64{5, 88}, []float64{r.n, r.yy})
	parts, v := webKernel()[2:4].spectra(len(r.b), s.axis), randomSigns(3, len(r.b))
	require.Subset(t, []float64{-1, 1}, v[0])
	for _, variances := range [][]float64{{1, 2, 3}, {5, 1, 2}} {
		r.set(parts, variances)
		r.mul(v[2], v[1])
		require.InDelta(t, dot(v[0], v[2]), dot(variances, r.shares(parts, v[0], v[1])), 1e-9)
		x := slices.Clone(v[0])
		r.solve(x, v[2], 1e-12)
		require.InDeltaSlice(t, v[1], x, 1e-9)
	}
}

func TestNoiseIsLearned(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	d := &data{axis: axis{monday, time.Hour}, cells: make([]cell, 60)}
	for i := range 1200 {
		x := rng.Float64()
		d.cells[i%60].add(x, 2*rhythm((float64(i%60)+x)/24)+0.5*rng.NormFloat64())
	}
	m := &Model{kernel: kernel{{1, 2, 400}, {0, 1, 0.15}}}
	require.NoError(t, m.fitVariances(t.Context(), d))
	require.InEpsilon(t, 0.25, m.noise(), 0.1)
	require.Greater(t, m.variances[0], 1.0, "there is a daily rhythm")
	require.Less(t, m.variances[1], 0.02, "there are no fluctuations")
}

func TestBandsWouldHaveHeld(t *testing.T) {
	rng, loads := rand.New(rand.NewPCG(1, 2)), make([]float64, 64)
	for i := range loads {
		loads[i] = 20 + 10*rhythm(float64(i)/8) + rng.NormFloat64()
	}
	loads[50] = math.NaN()
	s, m := seriesOf(t, 3*time.Hour, loads...), &Model{kernel: webKernel()[:1], variances: []float64{0.1, 0.01}}
	require.NoError(t, m.calibrate(t.Context(), s, 4))
	var within [2]int
	for end := 32; end < 64; end += 8 {
		f := m.fit(s, end)
		for i := end; i < end+8; i++ {
			for band, chance := range []float64{0.1999, 0.0499} {
				if f.PValue(s.time(i), loads[i]) > chance {
					within[band]++
				}
			}
		}
	}
	require.Equal(t, [2]int{26, 30}, within, "just over 80 and 95 percent of 31")

	require.NoError(t, m.calibrate(t.Context(), s, 0))
	require.Equal(t, normalBands, m.bands, "there is nothing to go by")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, m.calibrate(ctx, s, 1), context.Canceled)
	require.ErrorIs(t, m.fitVariances(ctx, s.data(8)), context.Canceled)
}

func TestSmoothingRepeatsItsSecondWeek(t *testing.T) {
	f := &Forecast{axis: axis{monday, 30 * time.Minute}, next: 10, hours: []float64{1, 2, 3, 4, 5, 6}}
	for i, want := range []float64{1, 1, 2, 3, 4, 5, 6, 4, 5, 6, 4} {
		require.Equal(t, want, f.smoothed(2*(9+i)))
	}
}

func TestOldCellsAreForgotten(t *testing.T) {
	s := seriesOf(t, time.Hour, 1, 2)
	require.NoError(t, s.Add(s.time(3), 5))
	d := s.data(s.end)
	require.Equal(t, 3, d.first)
	require.InDelta(t, 5, d.from(d.means[0]), 1e-12)
}

func TestOnlyTheFutureIsMixedWithTheSmoothing(t *testing.T) {
	s := seriesOf(t, 6*time.Hour, 1, 9, 4, 2, 2, 8, 5, 3)
	f, err := (&Model{kernel: webKernel()[3:4], variances: []float64{1, 1e-6}, bands: normalBands}).Fit(s)
	require.NoError(t, err)
	require.InEpsilon(t, 3, f.At(s.time(7)).Median, 0.15)
	process, _ := f.process(8)
	require.InDelta(t, f.from((process+f.smoothed(8))/2), f.At(s.time(8)).Median, 1e-9)
	require.LessOrEqual(t, len(f.basis), len(f.weights), "a basis has no more vectors than dimensions")
}

func TestCalibrationLooksOnlyADayAhead(t *testing.T) {
	s, m := seriesOf(t, day, 1, 9, 4, 5), &Model{kernel: webKernel()[4:5], variances: []float64{0.1, 0.01}}
	require.NoError(t, m.calibrate(t.Context(), s, 1))
	require.InDelta(t, 0.2, m.fit(s, 3).PValue(s.time(3), 5), 1e-3, "the only error is the edge of the band")
}

func TestLearningNeedsFourWholeDays(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for days, want := range map[int]error{3: errShort, 4: context.Canceled} {
		m, err := Learn(ctx, seriesOf(t, day, make([]float64, days)...))
		require.ErrorIs(t, err, want)
		require.Nil(t, m)
	}
}

func TestLimitsOfASeries(t *testing.T) {
	_, err := NewSeries(monday, day, skip.Size(1, maxCells))
	require.NoError(t, err)
	s, err := NewSeries(monday, time.Nanosecond, 1)
	require.NoError(t, err)
	require.NoError(t, s.Add(s.time(math.MaxInt/2), math.MaxFloat32), "without visiting the cells before")
}

func TestSolutionForZerosIsZero(t *testing.T) {
	s := seriesOf(t, time.Hour, 1, 5, 2)
	r := newRegression(s.cells)
	r.set(webKernel()[:1].spectra(len(r.b), s.axis), []float64{1, 1})
	x := make([]float64, len(r.b))
	r.solve(x, slices.Clone(x), 1e-3)
	require.Zero(t, dot(x, x))
}
