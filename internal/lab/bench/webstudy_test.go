package main

import (
	"encoding/xml"
	"os"
	"path/filepath"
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
		_, err := readStudies(file, false)
		require.ErrorContains(t, err, says)
		require.ErrorContains(t, err, file)
	}
	_, err := readStudies("nowhere/*.json", false)
	require.ErrorContains(t, err, "nowhere")
}

// TestEvaluation writes the document of the scenarios in the tree, as if a real cluster had
// given the simulator's results.
func TestEvaluation(t *testing.T) {
	for _, short := range []bool{false, true} {
		testEvaluation(t, short)
	}
}

func testEvaluation(t *testing.T, short bool) {
	studies, err := readStudies("../../../examples/simulate/scenarios/web-*.json", short)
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
	require.NoError(t, newEvaluation(studies, short).save(saved))
	require.NoError(t, rewriteEvaluation(&options{from: saved, out: out}))
	text, err := os.ReadFile(filepath.Join(out, "EVALUATION.md"))
	require.NoError(t, err)
	require.Regexp(t, `(?s)in user space ÷ HAProxy.*8 hosts, one .*Downloads +\| +1.00 \| +1.00 to 1.00 \|( +1.00 \|){2}`, string(text))
	require.Contains(t, string(text), "99th percentile ÷ HAProxy's")
	require.Regexp(t, `(?s)Throughput, 0.9 load +\|( +70.0 \|){4}.*Throughput, 0.9 load +\|( +500 \|){4}`, string(text))
	require.Regexp(t, `(?s)HAProxy in HTTP mode.*Reload, HTTP/1.1 +\|( +200 \|){5}`, string(text))
	require.Regexp(t, `uploads: 99th percentile ÷ that by connections alone +\| ≤ 1.10 \| +1(.00)? `, string(text))
	require.Regexp(t, `(?s)Overload: 90th percentile ÷ that without prices +\| ≤ 1.25 .*Rented machines.*Overload +\|( +300 \(0 %\) \|){3}`, string(text))
	plot, err := os.ReadFile(filepath.Join(out, "evaluation.svg"))
	require.NoError(t, err)
	require.NoError(t, xml.Unmarshal(plot, new(struct{})))
	require.Equal(t, 2*(3+1), strings.Count(string(plot), "stroke-dasharray"), "two panels dash three simulated curves and their legend")
	require.Contains(t, string(text), "(evaluation.svg)")

	require.NoError(t, newEvaluation(nil, short).write(out))
	text, err = os.ReadFile(filepath.Join(out, "EVALUATION.md"))
	require.NoError(t, err)
	require.NotContains(t, string(text), "evaluation.svg", "without panels, the link would show an earlier run's figure")
}
