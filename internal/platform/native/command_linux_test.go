package native

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWhoseRouterItIs(t *testing.T) {
	const router = `"carom-1", process 7, `
	for name, tt := range map[string]struct {
		altName, who string
		want         bool
	}{
		"the command, renamed":          {commandAltName, router + "balancer", true},
		"the command, still starting":   {commandAltName, "", true},
		"a program":                     {programAltName, router + "carom-api-1", false},
		"somebody who is starting":      {"", "", false},
		"the command of v0.1.0":         {"", router + "carom", true},
		"a program of v0.1.0":           {"", router + "api", false},
		"this program, built on v0.1.0": {"", router + "carom-api", false},
	} {
		require.Equal(t, tt.want, isCommand([]string{tt.altName}, tt.who, "carom-api"), name)
	}
}
