package daemon

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/command/config"
)

// In each case the check has found state that the next router could not adopt.
func TestWhenARestartLosesConnections(t *testing.T) {
	r := start(t, goodSettings)
	otherDatapath := goodSettings + "datapath: userspace\n"
	for name, tt := range map[string]struct {
		file   string
		change func(*runningRouter)
		want   bool
	}{
		"another datapath":    {otherDatapath, func(*runningRouter) {}, true},
		"another version":     {goodSettings, func(running *runningRouter) { running.Version = "v0.0.1" }, true},
		"the same file":       {goodSettings, func(*runningRouter) {}, false},
		"a file for a reload": {withWeb(t, "policy: stay, persistence: 5m") + "takeover: yes\n", func(*runningRouter) {}, false},
		"no router runs":      {otherDatapath, func(running *runningRouter) { *running = runningRouter{} }, false},
		"all have ended":      {otherDatapath, func(running *runningRouter) { running.HasRedirected = false }, false},
	} {
		r.write(tt.file)
		next, err := config.Read(r.initial.File())
		require.NoError(t, err)
		running := r.describeRunning()
		running.HasRedirected = true
		tt.change(&running)
		found := Readiness{lostState: []string{"its connections end"}}
		running.judgeRestart(next, &found)
		require.Equal(t, tt.want, found.LosesConnections, name)
	}
}

func TestWhenARestartPartsFromPeers(t *testing.T) {
	settings := strings.NewReplacer(":6082", "", "tunnel_port: 6080\n", "").Replace(goodSettings)
	r := start(t, settings)
	asItIs := func(*runningRouter) {}
	for name, tt := range map[string]struct {
		lines  string
		change func(*runningRouter)
		want   string // the warning's beginning, or empty for none
	}{
		"a name":            {"cluster: new", asItIs, `cluster: the running router and its peers have ""`},
		"gossip":            {"transport: gossip", asItIs, "transport: the running router and its peers have broadcast"},
		"a tunnel port":     {"tunnel_port: 7080", asItIs, "tunnel_port: the running router and its peers have 6080"},
		"a report port":     {"report_port: 7082", asItIs, "report_port: the running router and its peers have 6082"},
		"the defaults":      {"transport: broadcast\ntunnel_port: 6080\nreport_port: 6082", asItIs, ""},
		"another setting":   {"max_flows: 4096", asItIs, ""},
		"another version":   {"", func(running *runningRouter) { running.Version = "v0.0.1" }, ""},
		"no peers":          {"cluster: new", func(running *runningRouter) { running.HasPeers = false }, ""},
		"all have ended":    {"cluster: new", func(running *runningRouter) { running.HasRedirected = false }, ""},
		"no router runs":    {"cluster: new", func(running *runningRouter) { *running = runningRouter{} }, ""},
		"a key that is new": {"", func(running *runningRouter) { delete(running.ClusterWide, "transport") }, ""},
	} {
		r.write(settings + tt.lines + "\n")
		next, err := config.Read(r.initial.File())
		require.NoError(t, err, name)
		running := r.describeRunning()
		require.False(t, running.HasPeers)
		running.HasPeers = true
		running.HasRedirected = true
		tt.change(&running)
		var found Readiness
		running.judgeRestart(next, &found)
		require.Equal(t, tt.want != "", found.LosesConnections, name)
		if tt.want == "" {
			require.Empty(t, found.Warnings, name)
			continue
		}
		require.Len(t, found.Warnings, 1, name)
		require.Contains(t, found.Warnings[0], tt.want)
	}
}
