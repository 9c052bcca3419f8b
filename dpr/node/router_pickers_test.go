package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestKernelServesNoPersistentServiceForASlowRouter(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		n.publishState(func(v *view) { v.joining = false })
		n.Refresh()
		require.Empty(t, n.view.Load().needRouter)
		n.current.Load().Services[0].Persistence = time.Minute
		n.Refresh()
		require.Equal(t, []string{"web"}, n.view.Load().needRouter)
	})
}
