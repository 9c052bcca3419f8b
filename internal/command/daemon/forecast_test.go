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

	"github.com/carom-dpr/carom/internal/command/config"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// After two weeks a router can forecast a service's daily peak, and warns before it. It still can after a
// restart.
func TestForecast(t *testing.T) {
	skip.Long(t, "it learns from two weeks of load")
	t.Parallel()
	var said bytes.Buffer
	log := slog.New(slog.NewTextHandler(&said, nil))
	s := &config.Settings{State: filepath.Join(t.TempDir(), "carom"), Capacity: map[string]int{"a/b": 10_000}}
	o := newForecaster(s, log)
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
	require.InDelta(t, 1500, first["mean"], 100)
	require.Less(t, first["low95"], first["low80"])
	require.Less(t, first["high80"], first["high95"])
	require.NotContains(t, first, "")
	require.Empty(t, said.String())
	seen := o.view("a/b")
	require.Equal(t, 10_000, seen.Capacity)
	require.Zero(t, seen.Full)
	require.Len(t, seen.Hours, forecastHours)
	require.Equal(t, end, seen.Hours[0].Start)
	require.InDelta(t, 500, seen.Hours[0].Mean, 100)
	require.Greater(t, seen.Hours[forecastHours-1].Mean, seen.Hours[0].Mean+200, "towards noon")
	require.Zero(t, o.view("another"))

	file := filepath.Join(s.State, "a%2Fb.load")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, 14*24*6, strings.Count(string(text), "\n"))
	require.NoError(t, os.WriteFile(file, append([]byte("7 1\n"), append(text, "177"...)...), 0o600)) // too old, and cut off

	s.Capacity["a/b"] = 1400
	again := newForecaster(s, log)
	again.addSample("a/b", end, 500)
	second := values(again, noon)
	require.InDelta(t, first["mean"], second["mean"], 1)
	require.InDelta(t, float64(noon.Unix()), second[""], 4*3600, "when it is full")
	require.InDelta(t, second[""], again.view("a/b").Full.Unix(), 1)
	require.Equal(t, 1, strings.Count(said.String(), "more connections than this host can serve"), said.String())
	values(again, noon)
	require.Equal(t, 1, strings.Count(said.String(), "\n"), "it says so once")
	cleaned, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, string(text), string(cleaned))
}

// If the history cannot be written, the log says so once, and it stays in memory.
func TestForecastWithoutDisk(t *testing.T) {
	t.Parallel()
	var said bytes.Buffer
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	o := newForecaster(&config.Settings{State: file}, slog.New(slog.NewTextHandler(&said, nil)))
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

// gathered returns metrics by their value label, "" for those without.
func gathered(t *testing.T, o collectorAt) map[string]float64 {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(o)
	families, err := registry.Gather()
	require.NoError(t, err)
	values := make(map[string]float64)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			label := ""
			for _, l := range m.GetLabel() {
				if l.GetName() == "value" {
					label = l.GetValue()
				}
			}
			values[label] = m.GetGauge().GetValue()
		}
	}
	return values
}
