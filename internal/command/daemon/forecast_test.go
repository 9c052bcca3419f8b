package daemon

import (
	"bytes"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// After two weeks a router can forecast a service's daily rhythm. It still can after a restart.
func TestForecast(t *testing.T) {
	skip.Long(t, "it learns from two weeks of load")
	t.Parallel()
	var said bytes.Buffer
	log := slog.New(slog.NewTextHandler(&said, nil))
	folder := filepath.Join(t.TempDir(), "carom")
	o := newForecaster(folder, log)
	luck, now := 1., time.Date(2026, 3, 2, 0, 0, 0, 0, time.UTC)
	random := rand.New(rand.NewPCG(1, 2))
	load := func(at time.Time) float64 { // a peak at noon, with random noise in each hour
		if at.Minute() == 0 {
			luck = 1 + random.NormFloat64()/20
		}
		return luck * (1000 - 500*math.Cos(2*math.Pi*at.Sub(now).Hours()/24))
	}
	o.updateForecasts(t.Context(), now)
	end := now.Add(14 * 24 * time.Hour)
	for at := now; !at.After(end); at = at.Add(5 * time.Minute) {
		o.addSample("a/b", at, int(load(at)))
	}
	values := func(o *forecaster, at time.Time) map[string]float64 {
		o.updateForecasts(t.Context(), end)
		return gathered(t, collectorAt{o, at})
	}
	noon := end.Add(12 * time.Hour)
	first := values(o, noon)
	require.InDelta(t, 1500, first["median"], 100)
	require.Less(t, first["low95"], first["low80"])
	require.Less(t, first["high80"], first["high95"])
	require.Empty(t, said.String())
	seen := o.view("a/b")
	require.Len(t, seen.Hours, forecastHours)
	require.Equal(t, end, seen.Hours[0].Start)
	require.InDelta(t, 500, seen.Hours[0].Median, 100)
	require.Greater(t, seen.Hours[forecastHours-1].Median, seen.Hours[0].Median+200, "towards noon")
	require.Zero(t, o.view("another"))

	file := filepath.Join(folder, "a%2Fb.load")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, 14*24*6, strings.Count(string(text), "\n"))
	require.NoError(t, os.WriteFile(file, append([]byte("7 1\n"), append(text, "177"...)...), 0o600)) // too old, and cut off

	again := newForecaster(folder, log)
	again.addSample("a/b", end, 500)
	second := values(again, noon)
	require.InDelta(t, first["median"], second["median"], 1)
	cleaned, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, string(text), string(cleaned))
}

// A router learns only if it has a folder for the history. Without one, its API promises no forecast.
func TestForecastNeedsState(t *testing.T) {
	_, without := start(t, goodSettings).request("GET", "/api/cluster")
	require.Contains(t, without, `"web"`)
	require.NotContains(t, without, `"forecast"`)

	_, with := start(t, goodSettings+"state: "+t.TempDir()).request("GET", "/api/cluster")
	require.Contains(t, with, `"forecast"`)
}

// If the history cannot be written, the log says so once, and it stays in memory.
func TestForecastWithoutDisk(t *testing.T) {
	t.Parallel()
	var said bytes.Buffer
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	o := newForecaster(file, slog.New(slog.NewTextHandler(&said, nil)))
	for i := range 5 {
		o.addSample("web", time.Now().Add(time.Duration(i)*forecastStep), 1)
	}
	require.Equal(t, 1, strings.Count(said.String(), "\n"), said.String())
	require.Contains(t, said.String(), file)
}

// collectorAt collects a forecaster's metrics as of a given time.
type collectorAt struct {
	*forecaster
	at time.Time
}

func (o collectorAt) Collect(to chan<- prometheus.Metric) { o.collect(to, o.at) }

// gathered returns metrics by their value label.
func gathered(t *testing.T, o collectorAt) map[string]float64 {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(o)
	families, err := registry.Gather()
	require.NoError(t, err)
	values := make(map[string]float64)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			for _, l := range m.GetLabel() {
				if l.GetName() == "value" {
					values[l.GetValue()] = m.GetGauge().GetValue()
				}
			}
		}
	}
	return values
}
