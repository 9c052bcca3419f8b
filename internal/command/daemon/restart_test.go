package daemon

import (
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
