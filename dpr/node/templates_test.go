package node

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestKernelServesNoPersistentServiceForASlowRouter(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		n.publishState(func(v *view) { v.joining = false })
		n.Refresh()
		require.Equal(t, []string{"web"}, n.view.Load().servable)
		n.current.Load().Services[0].Persistence = time.Minute
		n.Refresh()
		require.Empty(t, n.view.Load().servable)
	})
}

func TestPeerBindsOnlyItsOwnClients(t *testing.T) {
	withPeer(t, func(t *testing.T, n *router, _ *stub) {
		n.current.Load().Services[0].Persistence = time.Minute
		n.Refresh()
		group := func(frontend string, idle ...uint32) templateGroup {
			return templateGroup{templateGroupKey{Service: "web", Frontend: netip.MustParseAddr(frontend)}, ips("203.0.113.1"), idle}
		}
		bad := []templateGroup{{}, group("192.0.2.1", 0), group("192.0.2.77", 0), group("192.0.2.2"), group("192.0.2.2", 1<<31)}
		require.NoError(t, n.storeCopies("b", bad))
		require.Error(t, n.storeCopies("stranger", []templateGroup{group("192.0.2.2", 5)}))
		require.Empty(t, slices.Collect(n.engine.Control().Templates(time.Now())))

		require.NoError(t, n.storeCopies("b", []templateGroup{group("192.0.2.2", 5)}))
		copies, err := n.listTemplates(ips("192.0.2.2"))
		require.NoError(t, err)
		require.Equal(t, []templateGroup{group("192.0.2.2", 5)}, copies)
	})
}
