package endtoend

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/carom-dpr/carom/internal/lab/skip"
)

// A monitor is a Prometheus that scrapes the hosts of a site, and has the alerts.
type monitor struct{ machine }

const monitorAt = "127.0.0.1:9090"

func (s *site) monitor(t *testing.T, prometheus string) *monitor {
	dir := t.TempDir()
	alerts, err := filepath.Abs("../../../examples/carom/dist/alerts.yaml")
	require.NoError(t, err)
	var targets []string
	for _, h := range s.hosts {
		targets = append(targets, fmt.Sprintf("'%v:6090'", h.Addr4()))
	}
	config := filepath.Join(dir, "prometheus.yaml")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, `
global: {scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms}
rule_files: [%q]
scrape_configs: [{job_name: carom, static_configs: [{targets: [%s]}]}]
`, alerts, strings.Join(targets, ", ")), 0o600))
	cmd := exec.Command(prometheus, "--config.file="+config, "--storage.tsdb.path="+dir, "--web.listen-address="+monitorAt, "--log.level=error")
	cmd.Stderr = os.Stderr
	s.client.SpawnForTest(t, cmd)
	return &monitor{s.client}
}

// call calls the API, and decodes its data.
func (m *monitor) call(path string, data any) error {
	text, err := m.get("http://" + monitorAt + "/api/v1/" + path)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(text), &struct{ Data any }{data})
}

// awaitValue waits until an expression has a value, and returns the labels of one.
func (m *monitor) awaitValue(expression string) map[string]string {
	m.t.Helper()
	var found struct {
		Result []struct{ Metric map[string]string }
	}
	require.Eventually(m.t, func() bool {
		return m.call("query?query="+url.QueryEscape(expression), &found) == nil && len(found.Result) > 0
	}, waitLimit, 50*time.Millisecond, "%s has a value", expression)
	return found.Result[0].Metric
}

// alerts returns the expressions of all alerts.
func (m *monitor) alerts() (expressions []string) {
	type rule struct{ Query, Health string }
	require.Eventually(m.t, func() bool {
		var all struct{ Groups []struct{ Rules []rule } }
		if m.call("rules", &all) != nil || len(all.Groups) == 0 {
			return false
		}
		expressions = nil
		for _, r := range all.Groups[0].Rules {
			if r.Health != "ok" {
				return false
			}
			expressions = append(expressions, r.Query)
		}
		return true
	}, waitLimit, 50*time.Millisecond, "all alerts are evaluated")
	return expressions
}

// plots returns the expressions of the dashboard, as Grafana fills them in, and the legend of each.
func plots(t *testing.T) map[string]string {
	text := readFile(t, "../../../examples/carom/dist/dashboard.json")
	var dashboard struct {
		Panels []struct {
			Targets []struct{ Expr, LegendFormat string }
		}
	}
	legends := make(map[string]string)
	require.NoError(t, json.Unmarshal([]byte(text), &dashboard))
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			legends[strings.NewReplacer("$__rate_interval", "10s", "$service", ".*").Replace(target.Expr)] = target.LegendFormat
		}
	}
	require.NotEmpty(t, legends)
	return legends
}

// Each alert fires for its fault, and stays quiet without it.
func TestAlertRules(t *testing.T) {
	const folder = "../../../examples/carom/dist/"
	skip.RealClock(t)
	promtool := skip.Without(t, "promtool")
	t.Parallel()
	out, err := exec.Command(promtool, "test", "rules", folder+"alerts_test.yaml").CombinedOutput()
	require.NoError(t, err, string(out))

	rules := readFile(t, folder+"alerts.yaml")
	tests := readFile(t, folder+"alerts_test.yaml")
	for _, alert := range regexp.MustCompile(`alert: (\w+)`).FindAllStringSubmatch(rules, -1) {
		require.Contains(t, tests, alert[1], "each alert has a test")
	}
}

// A Prometheus that scrapes a cluster has all metrics for the dashboard and the alerts, and notices when a router
// has stopped.
func TestPrometheus(t *testing.T) {
	path := skip.Without(t, "prometheus")
	s, a, b := newPair(t)
	s.configureAll("http", "0.0.0.0:6090")
	a.config["weight"] = "0" // so that one gets nothing
	b.config["weight"] = "1"
	s.launchRouters()
	m := s.monitor(t, path)
	findPlots := func(ofFailures bool) {
		for plot, legend := range plots(t) {
			if strings.Contains(plot, "up{") != ofFailures {
				continue
			}
			labels := m.awaitValue(plot)
			for _, label := range regexp.MustCompile(`{{(\w+)}}`).FindAllStringSubmatch(legend, -1) {
				require.Contains(t, labels, label[1], plot)
			}
		}
	}
	findPlots(false)
	metric := regexp.MustCompile(`\b(carom_\w+|up)(\{[^}]*\})?`)
	for _, alert := range m.alerts() { // has no value while all is well, but what it looks at does
		for _, name := range metric.FindAllString(alert, -1) {
			m.awaitValue(name)
		}
	}
	b.stopRouter(unix.SIGTERM)
	findPlots(true)
	m.awaitValue(fmt.Sprintf(`ALERTS{alertname="CaromRouterDown", instance="%v:6090"}`, b.Addr4()))
}
