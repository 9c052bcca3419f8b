package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/load/reports"
)

func TestRelayedReportIsNotLoggedAsSilence(t *testing.T) {
	log := peerLog{period: reports.DefaultPeriod}
	for delay, want := range map[time.Duration]loggedState{0: stateSilent, time.Second: stateUp} {
		member := &reports.Member{State: reports.Up, Age: 2 * time.Second, Delay: delay}
		require.Equal(t, want, log.loggedStateOf(&cluster.Peer{Member: member, Reporting: true}))
	}
}
