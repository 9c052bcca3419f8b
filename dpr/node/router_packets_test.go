package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
)

func TestSlowRouterFailsOpenForAWhile(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		now := time.Now()
		n.sendHeartbeat(now)
		require.Zero(t, s.failOpens)
		require.False(t, n.lag.Check(now, n.cfg.Logger))

		var relief dpr.FailOpener = stack{router: n}
		relief.FailOpen(nil)
		require.Equal(t, 1, s.failOpens)
		require.NotZero(t, n.Status().LastBehind)
		require.True(t, n.lag.Check(now.Add(time.Second), n.cfg.Logger), "the retransmissions of the last SYNs stay, too")
		require.Contains(t, s.logged(), "router-behind")
		require.False(t, n.lag.Check(time.Now().Add(datapath.LagMemory), n.cfg.Logger))
		require.Contains(t, s.logged(), "router-keeps-up")
	})
}
