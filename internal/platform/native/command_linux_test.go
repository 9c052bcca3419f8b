package native

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/datapath"
)

func TestWhoseRouterItIs(t *testing.T) {
	const router = `"carom-1", process 7, `
	for name, tt := range map[string]struct {
		altName, who string
		want         bool
	}{
		"the command, renamed":        {commandAltName, router + "balancer", true},
		"the command, still starting": {commandAltName, "", true},
		"a program":                   {programAltName, router + "carom", false},
		"somebody who is starting":    {"", "", false},
		"the command of v0.1.0":       {"", router + "carom", true},
		"a program of v0.1.0":         {"", router + "api", false},
		"one with a similar name":     {"", router + "api-carom-1.0", false},
	} {
		require.Equal(t, tt.want, isCommand([]string{tt.altName}, tt.who), name)
	}
}

func TestTheTUNSaysWhoseRouterItIs(t *testing.T) {
	h := newHost(t)
	seesCommand := func() (isSeen bool) {
		require.NoError(t, h.DoWithCapabilities(0, func() error { isSeen = Machine{}.IsCommandRunning(); return nil }))
		return isSeen
	}
	for _, isCommands := range []bool{true, false} {
		o := openerAt("192.0.2.1")
		o.spec.IsCommand = isCommands
		o.tunName = datapath.TUNName
		require.NoError(t, errors.Join(h.Do(o.openNetwork), h.Do(o.openUserspace)))
		require.Equal(t, isCommands, seesCommand())
		require.NoError(t, o.parts.Close())
		require.False(t, seesCommand(), "the router has ended")
	}
}
