package main

import (
	"encoding/xml"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/sim"
)

func TestInvalidScenarios(t *testing.T) {
	for text, says := range map[string]string{
		`{"scenario": {"hosts": 0}}`:                                      "hosts=0: it cannot be zero",
		`{"scenario": {"hosts": -1}}`:                                     "hosts: -1 is not from 1",
		`{"scenario": {"notice_loss": 0.1}}`:                              "notice_loss: real clusters lose none",
		`{"scenario": {"load": 1.2}}`:                                     "load: 1.2 is more than the hosts can serve",
		`{"scenario": {"load": 2, "slots": 80}, "conns": 20000}`:          "load: at 2 there are 10000 requests waiting at the end",
		`{"scenario": {"host": 3}}`:                                       `unknown field "host"`,
		`{"scenario": {"sharing": true}}`:                                 "sharing, routers",
		`{"scenario": {"events": [{"what": "die", "at": 1, "host": 1}]}}`: "events: what: real clusters support only speed",
	} {
		file := filepath.Join(t.TempDir(), "bad.json")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		_, err := readStudies(file)
		require.ErrorContains(t, err, says)
		require.ErrorContains(t, err, file)
	}
	_, err := readStudies("nowhere/*.json")
	require.ErrorContains(t, err, "nowhere")
}

// TestEvaluation prints the report of the scenarios in the tree, as if a real cluster had
// given the simulator's results.
func TestEvaluation(t *testing.T) {
	studies, err := readStudies("../../../examples/simulate/scenarios/web-*.json")
	require.NoError(t, err)
	for i := range studies {
		for _, c := range studies[i].Cells {
			for k, seed := range c.Seeds {
				r := sim.Result{Scenario: c.Scenario, Finished: 900, P50: 0.7, P90: 3, P99: 5, WaitP99: 2}
				r.Scenario.Seed = seed
				for _, w := range balancersFor(c.Scenario) {
					c.Simulated[w.name] = append(c.Simulated[w.name], r)
					c.Got[w.name] = append(c.Got[w.name], r)
					c.Costs[w.name] = append(c.Costs[w.name], cost{CPU: float64(500 + k)})
				}
				c.Simulated[byOneQueue] = append(c.Simulated[byOneQueue], r)
			}
		}
	}
	out := t.TempDir()
	saved := filepath.Join(out, "saved.json")
	require.NoError(t, newEvaluation(studies).save(saved))
	e, err := readEvaluation(saved)
	require.NoError(t, err)
	var b strings.Builder
	require.NoError(t, e.write(&b, out))
	text := b.String()
	require.Contains(t, text, "- **Keep-alive.** Three hosts")
	require.Regexp(t, `Downloads: median, ms: carom in user space ÷ HAProxy +\| +1.00 `, text)
	require.Regexp(t, `8 hosts, one: CPU per request, µs: carom ÷ HAProxy +\| +1.00 `, text)
	require.NotContains(t, text, "Keep-alive: CPU", "its balancers share a process")
	r := e.report()
	median := func(title, row, column string) float64 {
		i := slices.IndexFunc(r.Tables, func(t *table) bool { return t.Title == title })
		return r.Tables[i].median(row, column)
	}
	require.InDelta(t, 70, median("median, ms", "Throughput, 0.9 load", byOneQueue), 0.01)
	require.InDelta(t, 300, median("90th percentile, ms", "Overload", byNoPrices), 0.01)
	require.InDelta(t, 500, median("99th percentile, ms", "Unanswered, uploads", byConns), 0.01)
	require.InDelta(t, 200, median("99th percentile of the wait, ms", "Reload, HTTP/1.1", byHTTPMode), 0.01)
	require.Zero(t, median("failed, %", "Failing server", byChecked))
	plot, err := os.ReadFile(filepath.Join(out, "evaluation.svg"))
	require.NoError(t, err)
	require.NoError(t, xml.Unmarshal(plot, new(struct{})))
	require.Equal(t, 2*(3+1), strings.Count(string(plot), "stroke-dasharray"), "two panels dash three simulated curves and their legend")

	t.Chdir(t.TempDir())
	require.NoError(t, e.write(io.Discard, ""))
	require.NoFileExists(t, "evaluation.svg", "no folder was given")
}

func TestPartsOfAnEvaluationAreJoined(t *testing.T) {
	dir := t.TempDir()
	measure := func(only string) ([]webStudy, error) {
		studies, err := readStudies("../../../examples/simulate/scenarios/web-*.json")
		require.NoError(t, err)
		return selectCells(studies, only, 3)
	}
	for i, only := range []string{"Reload, HTTP/1", "Reload, HTTP/2|^8 hosts, one"} {
		studies, err := measure(only)
		require.NoError(t, err)
		require.NoError(t, newEvaluation(studies).save(filepath.Join(dir, fmt.Sprint(i))))
	}
	e, err := readEvaluation(filepath.Join(dir, "*"))
	require.NoError(t, err)
	require.Len(t, e.Studies, 2)
	var labels []string
	for _, s := range e.Studies {
		for _, c := range s.Cells {
			labels = append(labels, s.label(c))
			require.Equal(t, []uint64{1, 2, 3}, c.Seeds)
		}
	}
	require.Equal(t, []string{"8 hosts, one", "Reload, HTTP/1.1", "Reload, HTTP/2"}, labels)
	_, err = measure("nine hosts")
	require.ErrorContains(t, err, "no row matches")

	again, err := measure("Reload, HTTP/2")
	require.NoError(t, err)
	require.NoError(t, newEvaluation(again).save(filepath.Join(dir, "again")))
	_, err = readEvaluation(filepath.Join(dir, "*"))
	require.ErrorContains(t, err, fmt.Sprintf(`both %s and %s have the row "Reload, HTTP/2"`, filepath.Join(dir, "1"), filepath.Join(dir, "again")))
}
