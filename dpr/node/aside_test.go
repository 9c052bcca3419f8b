package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRouterStepsAsideForAWhile(t *testing.T) {
	withPeer(t, func(t *testing.T, n *Node, s *stub) {
		now := time.Now()
		n.sendHeartbeat(now)
		require.Zero(t, s.asides)
		n.lag.note(now)
		n.sendHeartbeat(now.Add(kernelServesFor - 1))
		n.sendHeartbeat(now.Add(kernelServesFor))
		require.Equal(t, 1, s.asides)
		require.True(t, n.checkLag(now.Add(kernelServesFor+time.Second)), "the repeats of the last SYNs stay, too")
		require.Contains(t, s.logged(), "router-behind")
		require.False(t, n.checkLag(now.Add(engineKeepsFor)))
		require.Contains(t, s.logged(), "router-keeps-up")
	})
}
