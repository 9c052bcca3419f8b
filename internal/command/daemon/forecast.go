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
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/inspect"
	"github.com/carom-dpr/carom/internal/inspect/metrics"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/loadinfo/forecast"
)

const (
	// The connections are counted every forecastSample. Their mean over each forecastStep is kept for
	// forecastHistory.
	forecastSample  = time.Minute
	forecastStep    = 10 * time.Minute
	forecastHistory = 8 * 7 * 24 * time.Hour
	// forecastHours is the number of hours in a forecast. All must fit on a small screen.
	forecastHours = 5
	// The log warns when the probability of an overload within a day reaches fullChance.
	fullChance = 0.05
)

var (
	descExpected = metrics.NewDesc("expected_connections", "Forecast of the average number of connections in this hour: the mean, and the limits of the 80 % and 95 % bands.",
		"service", "value")
	descFull = metrics.NewDesc("capacity_reached_timestamp_seconds", "Time when the chance of exceeding this host's capacity reaches 5 %; absent if that is over a day away.", "service")
)

// A forecaster predicts the load of this host's services from their history.
type forecaster struct {
	folder string // where the past is stored; empty: only in memory
	log    *slog.Logger

	mu       sync.Mutex
	capacity map[string]int // in connections, by service
	services map[string]*serviceForecast
}

// A serviceForecast holds a service's history, which only run uses, and its forecast.
type serviceForecast struct {
	series     *forecast.Series
	file       string // empty for none
	step       time.Time
	sum, count int // of the samples of this step
	model      *forecast.Model
	trained    time.Time

	expected *forecast.Forecast // nil for the first days
	hours    []inspect.Hour     // of the next hours
	full     time.Time          // when the capacity is reached; zero if not within a day
}

func newForecaster(s *config.Settings, log *slog.Logger) *forecaster {
	return &forecaster{folder: s.State, log: log, capacity: s.Capacity, services: make(map[string]*serviceForecast)}
}

// setCapacities sets how many connections this host can serve, by service.
func (o *forecaster) setCapacities(capacity map[string]int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.capacity = capacity
}

// run follows the services until ctx is done.
func (o *forecaster) run(ctx context.Context, status func() status.Status) {
	tick := time.NewTicker(forecastSample)
	defer tick.Stop()
	var updated time.Time
	for {
		now := time.Now()
		services := status().Services
		for name, service := range services {
			o.addSample(name, now, service.Conns)
		}
		o.pruneServices(services)
		if hour := now.Truncate(time.Hour); hour != updated {
			o.updateForecasts(ctx, now)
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
func (o *forecaster) pruneServices(services map[string]status.ServiceState) {
	o.mu.Lock()
	defer o.mu.Unlock()
	maps.DeleteFunc(o.services, func(name string, _ *serviceForecast) bool {
		_, there := services[name]
		return !there
	})
}

// addSample adds a sample of a service's connections.
func (o *forecaster) addSample(service string, now time.Time, conns int) {
	o.mu.Lock()
	p := o.services[service]
	o.mu.Unlock()
	if p == nil {
		p = o.loadHistory(service, now)
		o.mu.Lock()
		o.services[service] = p
		o.mu.Unlock()
	}
	if step := now.Truncate(forecastStep); step != p.step {
		if p.count > 0 {
			o.record(p, float64(p.sum)/float64(p.count))
		}
		p.step = step
		p.sum = 0
		p.count = 0
	}
	p.sum += conns
	p.count++
}

// record adds the mean of a step to the history, in memory and on disk.
func (o *forecaster) record(p *serviceForecast, mean float64) {
	if p.series.Add(p.step, mean) != nil || p.file == "" {
		return // the clock has gone back by weeks, or there is no file
	}
	f, err := os.OpenFile(p.file, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err == nil {
		_, err = fmt.Fprintf(f, "%d %g\n", p.step.Unix(), mean)
		if closed := f.Close(); err == nil {
			err = closed
		}
	}
	o.dropFileOnError(p, err)
}

// dropFileOnError logs an error with a history file, and stops using that file.
func (o *forecaster) dropFileOnError(p *serviceForecast, err error) {
	if err != nil {
		o.log.Warn("the load history of a service is kept only in memory until the router restarts", "file", p.file, "err", err)
		p.file = ""
	}
}

// loadHistory reads a service's history from its file, and removes old entries.
func (o *forecaster) loadHistory(service string, now time.Time) *serviceForecast {
	const hours = int(forecastHistory/time.Hour) + 1
	start := now.Add(-forecastHistory).Truncate(time.Hour)
	series, err := forecast.NewSeries(start, time.Hour, hours)
	if err != nil {
		panic(err) // the constants above are valid
	}
	p := &serviceForecast{series: series}
	if o.folder == "" {
		return p
	}
	p.file = filepath.Join(o.folder, url.PathEscape(service)+".load")
	if err := os.MkdirAll(o.folder, 0o755); err != nil {
		o.dropFileOnError(p, err)
		return p
	}
	old, err := os.ReadFile(p.file)
	if os.IsNotExist(err) {
		return p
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
	if err == nil && recent.Len() < len(old) {
		if err = os.WriteFile(p.file+".new", []byte(recent.String()), 0o644); err == nil {
			err = os.Rename(p.file+".new", p.file)
		}
	}
	o.dropFileOnError(p, err)
	return p
}

// updateForecasts updates the forecasts. Once a day it also trains their models, which takes seconds.
func (o *forecaster) updateForecasts(ctx context.Context, now time.Time) {
	for name, p := range o.services { // only this goroutine changes the map
		if now.Sub(p.trained) >= 24*time.Hour {
			if m, err := forecast.Learn(ctx, p.series); err == nil { // otherwise there is too little data
				p.model = m
				p.trained = now
			}
		}
		if p.model == nil {
			continue
		}
		if f, err := p.model.Fit(p.series); err == nil {
			o.storeForecast(name, p, f, now)
		}
	}
}

// storeForecast stores a forecast, and warns if the service will reach its capacity.
func (o *forecaster) storeForecast(name string, p *serviceForecast, f *forecast.Forecast, now time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	before := p.full
	capacity := o.capacity[name]
	p.expected = f
	p.full = time.Time{}
	p.hours = nil // a new slice, since others may still read the old one
	for i := range forecastHours {
		start := now.Truncate(time.Hour).Add(time.Duration(i) * time.Hour)
		e := f.At(start)
		p.hours = append(p.hours, inspect.Hour{Start: start.UTC(), Mean: e.Mean, Band80: e.Band80, Band95: e.Band95})
	}
	if capacity > 0 {
		p.full, _ = f.Reaches(float64(capacity), fullChance, now.Add(24*time.Hour))
	}
	if before.IsZero() && !p.full.IsZero() {
		o.log.Warn("within a day, a service may have more connections than this host can serve: add hosts",
			"service", name, "capacity", capacity, "from", p.full.Local().Format(time.DateTime), "expected", int(f.At(p.full).Mean))
	}
}

// view returns the forecast of a service.
func (o *forecaster) view(service string) inspect.Forecast {
	o.mu.Lock()
	defer o.mu.Unlock()
	v := inspect.Forecast{Capacity: o.capacity[service]}
	if p := o.services[service]; p != nil && p.expected != nil {
		v.Full = p.full.UTC()
		v.Hours = p.hours
	}
	return v
}

// Describe implements [prometheus.Collector].
func (o *forecaster) Describe(to chan<- *prometheus.Desc) {
	to <- descExpected
	to <- descFull
}

// Collect implements [prometheus.Collector].
func (o *forecaster) Collect(to chan<- prometheus.Metric) { o.collect(metrics.Sink(to), time.Now()) }

func (o *forecaster) collect(out metrics.Sink, now time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for name, p := range o.services {
		if p.expected == nil {
			continue
		}
		e := p.expected.At(now)
		for value, x := range map[string]float64{
			"mean": e.Mean, "low80": e.Band80[0], "high80": e.Band80[1], "low95": e.Band95[0], "high95": e.Band95[1],
		} {
			out.Gauge(descExpected, x, name, value)
		}
		if !p.full.IsZero() {
			out.Gauge(descFull, float64(p.full.Unix()), name)
		}
	}
}
