package forecast

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

var monday = time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC)

// A fit takes as long after ten million observations as after ten thousand:
//
//	go test -run '^$' -bench Fit -benchtime 5x ./loadinfo/forecast
func BenchmarkFit(b *testing.B) {
	for _, n := range []int{1e4, 1e7} {
		b.Run(fmt.Sprintf("observations=%d", n), func(b *testing.B) {
			const cells = 4096
			s, _ := NewSeries(monday, time.Hour, cells)
			rng := rand.New(rand.NewPCG(1, 3))
			for range n {
				at := rng.Float64() * cells
				s.Add(monday.Add(time.Duration(at*float64(time.Hour))), 5+math.Sin(at*math.Pi/12)+0.3*rng.NormFloat64())
			}
			m := &Model{kernel: webKernel(), variances: []float64{0.1, 0.2, 0.1, 0.01, 0.01, 0.01, 0.02}, bands: normalBands}
			b.ReportAllocs()
			for b.Loop() {
				if _, err := m.Fit(s); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// rhythm is high at noon and low at midnight.
func rhythm(days float64) float64 { return -math.Cos(2 * math.Pi * days) }

// learn returns the forecast after five weeks of a load.
func learn(t *testing.T, step time.Duration, load func(days float64) float64) *Forecast {
	s, err := NewSeries(monday, step, int(35*day/step))
	require.NoError(t, err)
	for at := step / 2; at < 35*day; at += step {
		if v := load(float64(at) / float64(day)); !math.IsNaN(v) {
			require.NoError(t, s.Add(monday.Add(at), v))
		}
	}
	m, err := Learn(t.Context(), s)
	require.NoError(t, err)
	f, err := m.Fit(s)
	require.NoError(t, err)
	return f
}

func TestForecast(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	tests := []struct {
		name string
		step time.Duration
		load func(days float64) float64 // without noise
		off  float64                    // allowed error of the next day's mean
	}{
		{"bytes, growing", time.Hour, func(d float64) float64 { return 1e9 * math.Exp(0.01*d+0.5*rhythm(d)) }, 1e8},
		{"quiet weekends, long steps", 2 * time.Hour, func(d float64) float64 {
			if math.Mod(d, 7) >= 5 {
				return 2
			}
			return 20 + 10*rhythm(d)
		}, 2},
		{"none at night", time.Hour, func(d float64) float64 { return 0.1 * max(0, rhythm(d)) }, 0.02},
		{"a gap and bursts", time.Hour, func(d float64) float64 {
			if d > 20 && d < 23 {
				return math.NaN()
			}
			if math.Mod(d, 9) < 0.1 {
				return 3000
			}
			return 300 + 100*rhythm(d)
		}, 40},
		{"always the same", time.Hour, func(float64) float64 { return 7 }, 0.7},
		{"never any", time.Hour, func(float64) float64 { return 0 }, 1e-3},
	}
	for _, tt := range skip.Size(tests[1:2], tests) { // long steps are the fastest to learn
		t.Run(tt.name, func(t *testing.T) {
			f := learn(t, tt.step, func(d float64) float64 { return tt.load(d) * (1 + 0.1*rng.NormFloat64()) })
			sum, n := 0.0, 0.0
			for at := 35*day + tt.step/2; at < 36*day; at += tt.step {
				p := f.At(monday.Add(at))
				require.True(t, 0 <= p.Band95[0] && p.Band95[0] <= p.Band80[0] && p.Band80[0] <= p.Median, "%+v", p)
				require.True(t, p.Median <= p.Band80[1] && p.Band80[1] <= p.Band95[1] && p.Band95[1] < 1e12, "%+v", p)
				sum, n = sum+math.Abs(p.Median-tt.load(float64(at)/float64(day))), n+1
			}
			t.Logf("mean absolute error %.3g", sum/n)
			require.Less(t, sum/n, tt.off)
		})
	}
}

// A series that begins long before its first observation gives the same forecast as one that begins with it.
func TestEmptyBeginning(t *testing.T) {
	t.Parallel()
	bands := func(start time.Time) Prediction {
		s, err := NewSeries(start, time.Hour, 8*7*24)
		require.NoError(t, err)
		rng := rand.New(rand.NewPCG(1, 2))
		for h := range 10 * 24 {
			at := monday.Add(time.Duration(h) * time.Hour)
			require.NoError(t, s.Add(at, (1+rng.NormFloat64()/20)*(3+rhythm(float64(h)/24))))
		}
		m, err := Learn(t.Context(), s)
		require.NoError(t, err)
		f, err := m.Fit(s)
		require.NoError(t, err)
		return f.At(monday.Add(10*day + 12*time.Hour))
	}
	p := bands(monday)
	require.InDelta(t, 4, p.Median, 0.4)
	require.Less(t, p.Band95[1], 6.0)
	require.Equal(t, p, bands(monday.Add(-40*day)))
}

// The unit of a load does not matter, and PValue agrees with the bands.
func TestPValue(t *testing.T) {
	t.Parallel()
	load := func(unit float64) func(float64) float64 {
		rng := rand.New(rand.NewPCG(1, 2))
		return func(d float64) float64 { return unit * (100 + 50*rhythm(d) + 5*rng.NormFloat64()) }
	}
	step := skip.Size(3*time.Hour, time.Hour)
	f, g := learn(t, step, load(1)), learn(t, step, load(1e6))
	noon := monday.Add(35*day + 12*time.Hour)
	p := f.At(noon)
	require.InEpsilon(t, p.Median, g.At(noon).Median/1e6, 1e-4)

	require.InDelta(t, 1, f.PValue(noon, p.Median), 1e-6)
	require.InDelta(t, 0.2, f.PValue(noon, p.Band80[1]), 1e-3)
	require.InDelta(t, 0.05, f.PValue(noon, p.Band95[0]), 1e-3)
	require.Less(t, f.PValue(noon, 400), 1e-6)
}

func TestBadInput(t *testing.T) {
	for _, tt := range []struct {
		step  time.Duration
		cells int
		names string
	}{
		{0, 10, "step"}, {-time.Hour, 10, "step"}, {7 * time.Hour, 10, "step"}, {time.Hour, 0, "cells"}, {time.Second, 1e9, "cells"},
	} {
		_, err := NewSeries(monday, tt.step, tt.cells)
		require.ErrorContains(t, err, tt.names)
	}
	s, err := NewSeries(monday, time.Hour, 100)
	require.NoError(t, err)
	_, err = new(Model).Fit(s)
	require.ErrorContains(t, err, "series")
	require.NoError(t, s.Add(monday.Add(150*time.Hour), 1))
	before := *s.cell(150)
	for _, v := range []float64{math.NaN(), math.Inf(1), math.Inf(-1), -1, 1e300} {
		require.ErrorContains(t, s.Add(monday.Add(150*time.Hour), v), "value")
	}
	for _, hours := range []time.Duration{-1, 0, 50, 251, 1e6} { // too old, or nothing would be left
		require.ErrorContains(t, s.Add(monday.Add(hours*time.Hour), 1), "time")
	}
	require.NoError(t, s.Add(monday.Add(51*time.Hour), 1), "late, but not too late")
	require.Equal(t, before, *s.cell(150))

	short, err := NewSeries(monday, time.Hour, 90)
	require.NoError(t, err)
	_, err = Learn(t.Context(), short)
	require.ErrorIs(t, err, errShort)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = Learn(ctx, s)
	require.ErrorIs(t, err, context.Canceled)
}

func TestStepsDivideDaysAndHours(t *testing.T) {
	_, err := NewSeries(monday, 2*day, 1)
	require.ErrorContains(t, err, "a day must be a multiple")
	require.Equal(t, 1, axis{step: 2 * time.Hour}.perHour())
	require.Equal(t, 1.0, axis{step: time.Hour}.days(24))
}
