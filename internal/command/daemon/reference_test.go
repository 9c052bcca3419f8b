package daemon

import (
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/golden"
)

var write = flag.Bool("write", false, "rewrite docs/METRICS.md, instead of comparing it")

const metricsIntro = `# Metrics

Each router serves these at ` + "`/metrics`" + `, beside the usual metrics of Go and of the process.
[MONITORING.md](MONITORING.md#alerts) says how to collect them.
A list of values that ends with "…" has further ones, which depend on the datapath and the host.
[TROUBLESHOOTING.md](TROUBLESHOOTING.md) has the reasons why a host is excluded.

| name | type | labels | meaning |
| --- | --- | --- | --- |
`

// wordLabels are the labels whose values are carom's own words. The others have the names of services, hosts and the like.
var wordLabels = []string{"kind", "outcome", "reason", "result", "state", "table", "verdict"}

// furtherValues ends the lists of which this test's datapath has only a part.
var furtherValues = map[string]string{"carom_capture_packets_total": ", …", "carom_table_usage_ratio": ", …"}

func TestMetricsPage(t *testing.T) {
	// A description has no type, so that is taken from the samples. Only hosts that probe have samples of these.
	types := map[string]string{"carom_peer_path_ok": "gauge", "carom_peer_round_trip_seconds": "gauge"}
	values := make(map[string][]string) // by metric and label
	descs := make(chan *prometheus.Desc, 1000)
	withNode(t, func(s *testNode) {
		s.redirect(s.from(client4))
		s.node.Drain(node.StopServing) // which excludes this host
		s.advance(2)
		families, err := s.registry.Gather()
		require.NoError(t, err)
		for _, f := range families {
			types[f.GetName()] = strings.ToLower(f.GetType().String())
			for _, m := range f.GetMetric() {
				for _, l := range m.GetLabel() {
					key := f.GetName() + " " + l.GetName()
					values[key] = append(values[key], l.GetValue())
				}
			}
		}
		s.registry.Describe(descs)
	})
	close(descs)
	// A description reveals its parts only as a text.
	parts := regexp.MustCompile(`fqName: "(\w+)", help: ("(?:[^"\\]|\\.)*").*variableLabels: \{(.*?)\}`)
	var rows []string
	for d := range descs {
		m := parts.FindStringSubmatch(d.String())
		require.NotNil(t, m, d.String())
		if name := m[1]; strings.HasPrefix(name, "carom_") {
			help, err := strconv.Unquote(m[2])
			require.NoError(t, err)
			require.Contains(t, types, name, "let this test cause a sample")
			labels := strings.Split(m[3], ",")
			for i, l := range labels {
				if slices.Contains(wordLabels, l) && name != "carom_host_excluded" {
					seen := slices.Compact(slices.Sorted(slices.Values(values[name+" "+l])))
					require.NotEmpty(t, seen, "let this test cause a sample of %s", name)
					labels[i] += " (`" + strings.Join(seen, "`, `") + "`" + furtherValues[name] + ")"
				}
			}
			rows = append(rows, fmt.Sprintf("| `%s` | %s | %s | %s |\n", name, types[name], strings.Join(labels, ", "), help))
		}
	}
	slices.Sort(rows)
	golden.RequirePage(t, "internal/command/daemon", "../../../docs/METRICS.md", metricsIntro+strings.Join(rows, ""), *write)
}
