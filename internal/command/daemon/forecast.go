package daemon

import (
	"bufio"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/metrics"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/util/statefile"
	"github.com/carom-dpr/carom/loadinfo/forecast"
)

const (
	// The connections are counted every forecastSamplePeriod. Their mean over each forecastStep is kept for
	// forecastHistory.
	forecastSamplePeriod = time.Minute
	forecastStep         = 10 * time.Minute
	forecastHistory      = 8 * 7 * 24 * time.Hour
	// forecastHours is the number of hours in a forecast. All must fit on a small screen.
	forecastHours = 5
)

var descExpected = metrics.NewDesc("expected_connections",
	"Forecast of this hour's mean number of connections: its median, and the limits of the 80 % and 95 % bands. Short peaks are higher.",
	"service", "value")

// A forecaster predicts the hourly means of the connections of this host's services, from their history. A mean
// hides a peak of a few minutes, so the forecast cannot say whether a host will be overloaded.
type forecaster struct {
	folder string // where the past is stored
	log    *slog.Logger

	mu       sync.Mutex
	services map[string]*serviceForecast
}

// A serviceForecast holds a service's history and its forecast.
type serviceForecast struct {
	// Only the goroutine of forecaster.run uses these fields.
	series     *forecast.Series
	file       string // empty after an error
	stepStart  time.Time
	sum, count int // of the samples of this step
	model      *forecast.Model
	trained    time.Time

	// forecaster.mu guards these fields.
	expected *forecast.Forecast // nil for the first days
	hours    []inspect.Hour     // of the next hours
}

func newForecaster(folder string, log *slog.Logger) *forecaster {
	return &forecaster{folder: folder, log: log, services: make(map[string]*serviceForecast)}
}

// run follows the services until ctx is done.
func (fc *forecaster) run(ctx context.Context, status func() status.Status) {
	tick := time.NewTicker(forecastSamplePeriod)
	defer tick.Stop()
	var updated time.Time
	for {
		now := time.Now()
		services := status().Services
		for name, service := range services {
			fc.addSample(name, now, service.Conns)
		}
		fc.pruneServices(services)
		if hour := now.Truncate(time.Hour); hour != updated {
			fc.updateForecasts(ctx, now)
			updated = hour
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// pruneServices forgets services that no longer exist. Their files stay.
func (fc *forecaster) pruneServices(services map[string]status.ServiceState) {
	fc.mu.Lock()
	defer fc.mu.Unlock()
	maps.DeleteFunc(fc.services, func(name string, _ *serviceForecast) bool {
		_, there := services[name]
		return !there
	})
}

// addSample adds a sample of a service's connections.
func (fc *forecaster) addSample(service string, now time.Time, conns int) {
	fc.mu.Lock()
	svc := fc.services[service]
	fc.mu.Unlock()
	if svc == nil {
		svc = fc.loadHistory(service, now)
		fc.mu.Lock()
		fc.services[service] = svc
		fc.mu.Unlock()
	}
	if step := now.Truncate(forecastStep); step != svc.stepStart {
		if svc.count > 0 {
			fc.record(svc, float64(svc.sum)/float64(svc.count))
		}
		svc.stepStart = step
		svc.sum = 0
		svc.count = 0
	}
	svc.sum += conns
	svc.count++
}

// record adds the mean of a step to the history, in memory and on disk.
func (fc *forecaster) record(svc *serviceForecast, mean float64) {
	if err := svc.series.Add(svc.stepStart, mean); err != nil {
		return // the clock has gone back by weeks
	}
	if svc.file == "" {
		return
	}
	f, err := os.OpenFile(svc.file, os.O_APPEND|os.O_CREATE|os.O_WRONLY|syscall.O_NOFOLLOW, 0o644)
	if err == nil {
		_, err = fmt.Fprintf(f, "%d %g\n", svc.stepStart.Unix(), mean)
		if closeErr := f.Close(); err == nil {
			err = closeErr
		}
	}
	fc.dropFileOnError(svc, err)
}

// dropFileOnError logs an error with a history file, and stops using that file.
func (fc *forecaster) dropFileOnError(svc *serviceForecast, err error) {
	if err != nil {
		fc.log.Warn("the load history of a service is kept only in memory until the router restarts", "file", svc.file, "err", err)
		svc.file = ""
	}
}

// loadHistory reads a service's history from its file, and removes old entries.
func (fc *forecaster) loadHistory(service string, now time.Time) *serviceForecast {
	const hours = int(forecastHistory/time.Hour) + 1
	start := now.Add(-forecastHistory).Truncate(time.Hour)
	series, err := forecast.NewSeries(start, time.Hour, hours)
	if err != nil {
		panic(err) // the constants above are valid
	}
	svc := &serviceForecast{series: series}
	svc.file = filepath.Join(fc.folder, url.PathEscape(service)+".load")
	if err := os.MkdirAll(fc.folder, 0o755); err != nil {
		fc.dropFileOnError(svc, err)
		return svc
	}
	old, readErr := os.ReadFile(svc.file)
	if os.IsNotExist(readErr) {
		return svc
	}
	var recent strings.Builder
	for lines := bufio.NewScanner(strings.NewReader(string(old))); lines.Scan(); {
		var at int64
		var mean float64
		_, scanErr := fmt.Sscanf(lines.Text(), "%d %g", &at, &mean)
		if scanErr != nil || at > now.Unix() {
			continue
		}
		if series.Add(time.Unix(at, 0), mean) == nil {
			fmt.Fprintln(&recent, lines.Text())
		}
	}
	if readErr != nil {
		fc.dropFileOnError(svc, readErr)
		return svc
	}
	if recent.Len() < len(old) {
		err := statefile.Replace(svc.file, []byte(recent.String()), 0o644)
		fc.dropFileOnError(svc, err)
	}
	return svc
}

// updateForecasts updates the forecasts. Once a day it also trains their models, which takes seconds.
func (fc *forecaster) updateForecasts(ctx context.Context, now time.Time) {
	for _, svc := range fc.services { // only this goroutine changes the map
		if now.Sub(svc.trained) >= 24*time.Hour {
			if m, err := forecast.Learn(ctx, svc.series); err == nil { // otherwise there is too little data
				svc.model = m
				svc.trained = now
			}
		}
		if svc.model == nil {
			continue
		}
		if f, err := svc.model.Fit(svc.series); err == nil {
			fc.storeForecast(svc, f, now)
		}
	}
}

// storeForecast stores a forecast, and its values for the next hours.
func (fc *forecaster) storeForecast(svc *serviceForecast, f *forecast.Forecast, now time.Time) {
	var hours []inspect.Hour
	for i := range forecastHours {
		start := now.Truncate(time.Hour).Add(time.Duration(i) * time.Hour)
		e := f.At(start)
		hours = append(hours, inspect.Hour{Start: start.UTC(), Median: e.Median, Band80: e.Band80, Band95: e.Band95})
	}
	fc.mu.Lock()
	defer fc.mu.Unlock()
	svc.expected = f
	svc.hours = hours
}

// view returns the forecast of a service.
func (fc *forecaster) view(service string) inspect.Forecast {
	fc.mu.Lock()
	defer fc.mu.Unlock()
	if svc := fc.services[service]; svc != nil {
		return inspect.Forecast{Hours: svc.hours}
	}
	return inspect.Forecast{}
}

// Describe implements [prometheus.Collector].
func (fc *forecaster) Describe(to chan<- *prometheus.Desc) { to <- descExpected }

// Collect implements [prometheus.Collector].
func (fc *forecaster) Collect(to chan<- prometheus.Metric) { fc.collect(metrics.Sink(to), time.Now()) }

func (fc *forecaster) collect(out metrics.Sink, now time.Time) {
	fc.mu.Lock()
	defer fc.mu.Unlock()
	for name, svc := range fc.services {
		if svc.expected == nil {
			continue
		}
		e := svc.expected.At(now)
		for value, x := range map[string]float64{
			"median": e.Median, "low80": e.Band80[0], "high80": e.Band80[1], "low95": e.Band95[0], "high95": e.Band95[1],
		} {
			out.Gauge(descExpected, x, name, value)
		}
	}
}
