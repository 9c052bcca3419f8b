package node

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// runUntilEnd runs a part of a node until the test ends.
func runUntilEnd(t *testing.T, run func(context.Context) error) {
	ended := make(chan error)
	go func() { ended <- run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-ended) })
	synctest.Wait()
}

// A listener that opens is no evidence that its server passes its check.
func TestStrictServerIsCheckedAfterItsListenerOpens(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, s *stub) {
		for _, strict := range []bool{false, true} {
			n.current.Load().Services[0].RefuseIfNoneHealthy = strict
			n.monitor.SetServices(n.current.Load().forChecks())
			n.setClosed("web", true)
			require.False(t, n.Status().Services["web"].Healthy)
			n.setClosed("web", false)
			require.Equal(t, !strict, n.Status().Services["web"].Healthy)
			require.Equal(t, !strict, n.table.Members(time.Now())[0].Services[0].Healthy)
		}
		s.port = 80
		runUntilEnd(t, n.monitor.Run)
		runUntilEnd(t, n.followHealth)
		require.True(t, n.table.Members(time.Now())[0].Services[0].Healthy)
	})
}
