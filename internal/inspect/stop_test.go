package inspect

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestLeavingHostWaitsForForwardedConnections(t *testing.T) {
	s := &status.Status{Conns: status.Conns{Redirected: 3}, Settings: status.Settings{MovesAddrs: true}}
	s.Members = []reports.Member{{State: reports.Up}}
	require.True(t, viewStop(s).MayStop, "a standby would forward them")
	s.Drain.NoRedirects = true
	require.Equal(t, 3, viewStop(s).WouldBreak)
}
