package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime"
	"slices"
	"sync"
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
	seen   []observation
	unit   string    // of the values, for the plot
	start  time.Time // midnight before the first one
	step   time.Duration
	perDay int
	means  []float64 // of the steps; NaN if there are no values

	mu        sync.Mutex                  // guards the maps during run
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
	return r, nil
}

// run forecasts each day after the first four weeks, or after the first half if there are fewer than eight weeks. It
// trains a model once a week. That takes seconds, so the weeks run side by side.
func (r *replay) run(ctx context.Context, progress io.Writer) error {
	weeks := r.weeks()
	if len(weeks) == 0 {
		return errors.New("there is no day to forecast: the later days have too many gaps")
	}
	fmt.Fprintf(progress, "It learns once a week, %d times in all, which takes some seconds.\n\n", len(weeks))
	errs := make([]error, len(weeks))
	var all sync.WaitGroup
	running := make(chan struct{}, runtime.GOMAXPROCS(0)) // Each model takes much memory.
	for i, days := range weeks {
		running <- struct{}{}
		all.Go(func() {
			errs[i] = r.forecastWeek(ctx, days)
			<-running
		})
	}
	all.Wait()
	return cmp.Or(errs...)
}

// weeks returns the numbers of the days to forecast, in groups that share a model.
func (r *replay) weeks() (weeks [][]int) {
	days := len(r.means) / r.perDay
	for today := min(28, days/2); today*r.perDay < len(r.means); today++ {
		known := r.seenBefore(today)
		if r.midnight(today).Sub(known[len(known)-1].at) > day/2 {
			continue // the server's data is missing
		}
		last := len(weeks) - 1
		if last >= 0 && today-weeks[last][0] < 7 {
			weeks[last] = append(weeks[last], today)
		} else {
			weeks = append(weeks, []int{today})
		}
	}
	return weeks
}

// midnight returns when a day begins.
func (r *replay) midnight(today int) time.Time { return r.start.Add(time.Duration(today) * day) }

// seenBefore returns the observations that are known when a day begins.
func (r *replay) seenBefore(today int) []observation {
	n, _ := slices.BinarySearchFunc(r.seen, r.midnight(today), func(o observation, t time.Time) int { return o.at.Compare(t) })
	return r.seen[:n]
}

// forecastWeek learns a model on the first of the days, and forecasts each day from what was known at its midnight.
func (r *replay) forecastWeek(ctx context.Context, days []int) error {
	series, err := forecast.NewSeries(r.start, r.step, historyDays*r.perDay)
	if err != nil {
		return err
	}
	var model *forecast.Model
	added := 0
	for _, today := range days {
		for _, o := range r.seenBefore(today)[added:] {
			if err := series.Add(o.at, o.value); err != nil {
				return err
			}
			added++
		}
		if model == nil {
			if model, err = forecast.Learn(ctx, series); err != nil {
				return err
			}
		}
		f, err := model.Fit(series)
		if err != nil {
			return err
		}
		r.record(f, today*r.perDay)
	}
	return nil
}

// record keeps the forecasts for the day that begins with this step.
func (r *replay) record(f *forecast.Forecast, from int) {
	smoothed := r.smooth(from)
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := from; i < min(from+r.perDay, len(r.means)); i++ {
		r.forecasts[i] = f.At(r.start.Add(time.Duration(i) * r.step))
		r.smoothed[i] = smoothed[i-from]
	}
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

func (r result) print(out io.Writer, unit string) {
	fmt.Fprintf(out, "The mean error one day ahead, in %s; less is better:\n", unit)
	fmt.Fprintf(out, "  %8.3g  this forecast, which combines a Gaussian process (KISS-GP) with Holt-Winters\n", r.MAE.GP)
	fmt.Fprintf(out, "  %8.3g  Holt-Winters alone, a common method of smoothing\n", r.MAE.HoltWinters)
	fmt.Fprintf(out, "  %8.3g  the same hour of the week before\n", r.MAE.LastWeek)
}
