package node

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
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

func TestPricingByValueAndByPointer(t *testing.T) {
	routes := map[string]route{
		"far":     {mode: dpr.Tunnel, roundTrip: 30 * time.Millisecond, isFar: true},
		"relayed": {mode: dpr.TunnelAndBack, roundTrip: 2 * time.Millisecond},
	}
	inner := policies.LeastConnections{}
	for name, tt := range map[string]struct {
		policy lb.Policy
		priced []string
	}{
		"no wrapper":              {inner, []string{"far"}},
		"IgnorePrice":             {policies.IgnorePrice{Policy: inner}, nil},
		"pointer to IgnorePrice":  {&policies.IgnorePrice{Policy: inner}, nil},
		"PriceRelayed":            {policies.PriceRelayed{Policy: inner}, []string{"far", "relayed"}},
		"pointer to PriceRelayed": {&policies.PriceRelayed{Policy: inner}, []string{"far", "relayed"}},
	} {
		t.Run(name, func(t *testing.T) {
			snap := &lb.Snapshot{Hosts: []lb.Host{{ID: "far"}, {ID: "relayed"}}}
			require.Equal(t, inner, setPrices(tt.policy, snap, routes))
			var priced []string
			for _, h := range snap.Hosts {
				if h.Price > 0 {
					priced = append(priced, h.ID)
				}
			}
			require.Equal(t, tt.priced, priced)
		})
	}
}

func TestHashedByValueAndByPointer(t *testing.T) {
	byClient := policies.Rendezvous{By: policies.ByClient}
	require.True(t, (&Service{Policy: byClient}).isHashed())
	require.True(t, (&Service{Policy: &byClient}).isHashed())
	require.False(t, (&Service{Policy: &policies.LeastConnections{}}).isHashed())
}
