package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSlowRouterFailsOpenForAWhile(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		now := time.Now()
		n.sendHeartbeat(now)
		require.Zero(t, s.failOpens)
		n.lag.record(now)
		n.sendHeartbeat(now.Add(failOpenFor - 1))
		n.sendHeartbeat(now.Add(failOpenFor))
		require.Equal(t, 1, s.failOpens)
		require.True(t, n.lag.check(now.Add(failOpenFor+time.Second), n.cfg.Logger), "the repeats of the last SYNs stay, too")
		require.Contains(t, s.logged(), "router-behind")
		require.False(t, n.lag.check(now.Add(serveLocallyFor), n.cfg.Logger))
		require.Contains(t, s.logged(), "router-keeps-up")
	})
}
