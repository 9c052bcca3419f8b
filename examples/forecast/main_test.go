package main

import (
	"context"
	"encoding/json"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/loadinfo/forecast"
)

// The forecast is as good as the reference, and its bands contain the promised share of values.
func TestNASA(t *testing.T) {
	skip.Long(t, "it learns five models from two months of data")
	var out strings.Builder
	picture := filepath.Join(t.TempDir(), "forecast.svg")
	require.NoError(t, run(t.Context(), "", picture, true, &out))
	drawn, err := os.ReadFile(picture)
	require.NoError(t, err)
	require.Contains(t, string(drawn), "actual")
	var r result
	require.NoError(t, json.Unmarshal([]byte(out.String()), &r))
	t.Log(out.String())
	require.LessOrEqual(t, r.MAE.GP, 1.05*r.MAE.HoltWinters)
	require.Less(t, r.MAE.GP, r.MAE.LastWeek)
	require.InDelta(t, 0.81, r.Inside.In80, 0.06)
	require.InDelta(t, 0.95, r.Inside.In95, 0.03)
}

// Sixteen days of a user's file are enough for a forecast and its picture.
func TestOwnFile(t *testing.T) {
	skip.Long(t, "it learns from a file for a second")
	file, picture := filepath.Join(t.TempDir(), "load.csv"), filepath.Join(t.TempDir(), "forecast.svg")
	days, _, found := strings.Cut(string(nasa), "1995-07-17")
	require.True(t, found)
	require.NoError(t, os.WriteFile(file, []byte(days), 0o600))
	var out strings.Builder
	require.NoError(t, run(t.Context(), file, picture, true, &out))
	require.FileExists(t, picture)
	var r result
	require.NoError(t, json.Unmarshal([]byte(out.String()), &r))
	require.Positive(t, r.MAE.GP)
	require.Greater(t, r.Inside.In95, 0.75)
}

func TestGapInTheLastDaysIsDrawn(t *testing.T) {
	skip.Long(t, "it learns from a file for a second")
	days, _, _ := strings.Cut(string(nasa), "1995-07-17")
	isInGap := func(line string) bool {
		return strings.HasPrefix(line, "1995-07-15T1") || strings.HasPrefix(line, "1995-07-15 1")
	}
	withGap := strings.Join(slices.DeleteFunc(strings.SplitAfter(days, "\n"), isInGap), "")
	require.Less(t, len(withGap), len(days))
	file := filepath.Join(t.TempDir(), "load.csv")
	require.NoError(t, os.WriteFile(file, []byte(withGap), 0o600))
	var out strings.Builder
	require.NoError(t, run(t.Context(), file, "", false, &out))
	require.Contains(t, out.String(), "o what happened")
}

// The line comes before the learning, which an ended context cuts short. JSON stays alone.
func TestProgress(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var text, asJSON strings.Builder
	require.ErrorIs(t, run(ctx, "", "", false, &text), context.Canceled)
	require.Contains(t, text.String(), "It learns once a week, 5 times")
	require.ErrorIs(t, run(ctx, "", "", true, &asJSON), context.Canceled)
	require.Empty(t, asJSON.String())
}

func TestBadFiles(t *testing.T) {
	tests := []struct{ name, text, want string }{
		{"empty", "", "15 days"},
		{"one column", "time\n1\n2\n", "line 1: there is no comma"},
		{"a column for the host", "time,host,load\n2024-01-01,1,7\n", "line 1: there are 3 columns"},
		{"thousands", "time,load\n\n2024-01-01,2,200\n", "line 3: there are 3 columns"},
		{"quoted thousands", "2024-01-01,\"2,200\"\n", `line 1: value "2,200"`},
		{"a bad first time", "01/02/2024,1\n2024-01-03,1\n", `line 1: time "01/02/2024"`},
		{"infinite", "2024-01-01,1\n2024-01-02,+Inf\n", "line 2: value +Inf"},
		{"huge", "2024-01-01,1e300\n", "line 1: value 1e+300"},
		{"a mistyped year", "2024-01-01,1\n2042-01-02,1\n2024-01-03,1\n", "line 3 and line 2"},
		{"UTF-16", "\xff\xfet\x00,\x00v\x00\n\x002\x00,\x001\x00", "line 1: this is not UTF-8"},
		{"no time", "time,value\nyesterday,1\n", `"yesterday"`},
		{"no number", "time,value\n2024-01-01,many\n", `"many"`},
		{"no load", "2024-01-01,1\n2024-01-02,NaN\n2024-01-03,1\n2024-01-04,1\n2024-01-31,1\n", "value NaN"},
		{"a long gap", "2024-01-01,1\n2024-01-02,1\n2024-01-03,1\n2024-01-04,1\n2024-01-31,1\n", "no day to forecast"},
		{"monthly", "2024-01-01,1\n2024-02-01,1\n2024-03-01,1\n", "one a day"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "x.csv")
			require.NoError(t, os.WriteFile(file, []byte(tt.text), 0o600))
			require.ErrorContains(t, run(t.Context(), file, "", true, new(strings.Builder)), tt.want)
		})
	}
}

func TestFormsOfOneFile(t *testing.T) {
	for name, text := range map[string]string{
		"plain":           "2024-01-01,1.5\n2024-01-02,2\n",
		"header":          "time,5xx\n2024-01-01,1.5\n2024-01-02,2\n",
		"byte order mark": "\ufeff\"2024-01-01\",1.5\r\n2024-01-02,2",
		"spaces":          " 2024-01-01 , 1.5 \n2024-01-02, 2\n",
		"empty rows":      ",\ntime,load\n2024-01-01,1.5\n \n2024-01-02,2\n,\n",
	} {
		seen, err := readObservations([]byte(text))
		require.NoError(t, err, name)
		require.Len(t, seen, 2, name)
		require.Equal(t, "2024-01-01", seen[0].at.Format(time.DateOnly), name)
		require.Equal(t, 1.5, seen[0].value, name)
	}
}

func TestCaptionTellsLastDaysFromAll(t *testing.T) {
	r := &replay{perDay: 1, forecasts: map[int]forecast.Prediction{}}
	r.means = []float64{20, 20, 20, 20, 20, math.NaN(), 20, 20, 20, 20, 20, 5, 20, 40, 50}
	for i := 7; i < len(r.means); i++ {
		r.forecasts[i] = forecast.Prediction{Band95: [2]float64{10, 30}}
	}
	caption := strings.Join(r.caption(), " ")
	require.Contains(t, caption, "62.5 % are inside")
	require.Contains(t, caption, "50 % are above it, and 25 % below")
	require.Contains(t, caption, "are 5, 20, 40, 50; a week earlier they were 20, unknown, 20, 20.")
}
