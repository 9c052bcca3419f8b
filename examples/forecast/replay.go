package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"time"

	"github.com/carom-dpr/carom/internal/load/holtwinters"
	"github.com/carom-dpr/carom/loadinfo/forecast"
)

const (
	day = 24 * time.Hour
	// historyDays is the number of past days that a forecast uses.
	historyDays = 56
)

// A replay goes through observations day by day.
type replay struct {
	seen      []observation
	unit      string    // of the values, for the plot
	start     time.Time // midnight before the first one
	step      time.Duration
	perDay    int
	means     []float64 // of the steps; NaN if there are no values
	series    *forecast.Series
	forecasts map[int]forecast.Prediction // by number of the step
	smoothed  map[int]float64
}

func newReplay(seen []observation) (*replay, error) {
	if len(seen) == 0 || seen[len(seen)-1].at.Sub(seen[0].at) < 15*day {
		return nil, errors.New("observations of at least 15 days are needed")
	}
	step, err := stepOf(seen)
	if err != nil {
		return nil, err
	}
	r := &replay{
		seen: seen, unit: "load", start: seen[0].at.Truncate(day), step: step, perDay: int(day / step),
		forecasts: map[int]forecast.Prediction{}, smoothed: map[int]float64{},
	}
	r.means = make([]float64, int(seen[len(seen)-1].at.Sub(r.start)/step)+1)
	count := make([]float64, len(r.means))
	for _, o := range seen {
		i := int(o.at.Sub(r.start) / step)
		r.means[i] += o.value
		count[i]++
	}
	for i, n := range count {
		r.means[i] /= n // 0/0 is NaN
	}
	r.series, err = forecast.NewSeries(r.start, step, historyDays*r.perDay)
	return r, err
}

// run forecasts each day after the first four weeks, or after the first half if there are fewer than
// eight weeks. It trains the model once a week, which takes seconds, and says so on progress.
func (r *replay) run(ctx context.Context, progress io.Writer) error {
	days := len(r.means) / r.perDay
	next := 0
	var m *forecast.Model
	learned := 0
	for today := min(28, days/2); today*r.perDay < len(r.means); today++ {
		midnight := r.start.Add(time.Duration(today) * day)
		for ; r.seen[next].at.Before(midnight); next++ {
			if err := r.series.Add(r.seen[next].at, r.seen[next].value); err != nil {
				return err
			}
		}
		if midnight.Sub(r.seen[next-1].at) > day/2 {
			continue // the server's data is missing
		}
		if m == nil || today-learned >= 7 {
			fmt.Fprintf(progress, "learning from the first %d of %d days\n", today, days)
			var err error
			if m, err = forecast.Learn(ctx, r.series); err != nil {
				return err
			}
			learned = today
		}
		if err := r.forecast(m, today*r.perDay); err != nil {
			return err
		}
	}
	return nil
}

// forecast forecasts the day that begins with this step.
func (r *replay) forecast(m *forecast.Model, from int) error {
	f, err := m.Fit(r.series)
	if err != nil {
		return err
	}
	smoothed := r.smooth(from)
	for i := from; i < min(from+r.perDay, len(r.means)); i++ {
		r.forecasts[i] = f.At(r.start.Add(time.Duration(i) * r.step))
		r.smoothed[i] = smoothed[i-from]
	}
	return nil
}

// smooth does the same with exponential smoothing of logarithms, trained again each day.
func (r *replay) smooth(from int) []float64 {
	past := r.means[max(0, from-historyDays*r.perDay):from]
	sum, n := 0.0, 0.0
	for _, v := range past {
		if !math.IsNaN(v) {
			sum += v
			n++
		}
	}
	unit := max(sum/n/3, math.SmallestNonzeroFloat32) // avoids the logarithm of 0
	logs := make([]float64, len(past))
	for i, v := range past {
		logs[i] = math.Log1p(v / unit)
	}
	out := holtwinters.Learn(logs, r.perDay).Forecast(logs, r.perDay, r.perDay)
	for i, v := range out {
		out[i] = unit * math.Expm1(v)
	}
	return out
}

// A result has mean absolute errors in the unit of the file, and the share of steps inside the
// bands.
type result struct {
	MAE struct {
		GP          float64 `json:"gp"`
		HoltWinters float64 `json:"holt_winters"`
		LastWeek    float64 `json:"last_week"`
	} `json:"mae"`
	Inside struct {
		In80 float64 `json:"80"`
		In95 float64 `json:"95"`
	} `json:"inside"`
}

func (r *replay) result() (out result) {
	n, weeks := 0.0, 0.0
	inside := func(v float64, band [2]float64) float64 {
		if band[0] <= v && v <= band[1] {
			return 1
		}
		return 0
	}
	for i, p := range r.forecasts {
		v := r.means[i]
		if math.IsNaN(v) {
			continue
		}
		n++
		out.MAE.GP += math.Abs(p.Median - v)
		out.MAE.HoltWinters += math.Abs(r.smoothed[i] - v)
		out.Inside.In80 += inside(v, p.Band80)
		out.Inside.In95 += inside(v, p.Band95)
		if before := r.means[i-7*r.perDay]; !math.IsNaN(before) {
			weeks++
			out.MAE.LastWeek += math.Abs(before - v)
		}
	}
	for _, sum := range []*float64{&out.MAE.GP, &out.MAE.HoltWinters, &out.Inside.In80, &out.Inside.In95} {
		*sum /= max(n, 1)
	}
	out.MAE.LastWeek /= max(weeks, 1)
	return out
}

func (r result) print(out io.Writer) {
	fmt.Fprintf(out, "mean absolute error, one day ahead\n")
	fmt.Fprintf(out, "  forecast            %10.4g\n", r.MAE.GP)
	fmt.Fprintf(out, "  Holt-Winters        %10.4g\n", r.MAE.HoltWinters)
	fmt.Fprintf(out, "  same hour last week %10.4g\n", r.MAE.LastWeek)
	fmt.Fprintf(out, "inside the 80 %% band %.1f %%, inside the 95 %% band %.1f %%\n", 100*r.Inside.In80, 100*r.Inside.In95)
}
