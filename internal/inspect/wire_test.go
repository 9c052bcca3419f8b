package inspect

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Hosts of other releases call these paths.
func TestPathsDoNotChange(t *testing.T) {
	require.Equal(t,
		[]string{"/events", "/host", "/doctor", "/describe", "/drain", "/flows", "/gateway", "/history", "/choices"},
		[]string{eventsRPC.path, hostRPC.path, doctorRPC.path, describeRPC.path, drainRPC.path, flowsRPC.path, gatewayRPC.path, historyRPC.path, choicesRPC.path})
}
