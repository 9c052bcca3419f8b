package dpr_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/control"
)

// A scan of this list would take far longer than all the rest.
func TestLongListOfDirectClientsCostsLittle(t *testing.T) {
	// quickest returns the least times for a new flow and for judging a binding, which other programs cannot shorten.
	quickest := func(listed int) (flow, binding time.Duration) {
		var direct []netip.Prefix
		for i := range listed {
			direct = append(direct, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 16), byte(i >> 8), byte(i)}), 32))
		}
		v := &persistentClient{newFixture(t, small), client, vip}
		v.setCandidates(nil, func(c *control.Constraints) { c.Direct = direct })
		flow, binding = time.Hour, time.Hour
		for range 20 {
			began := time.Now()
			require.Equal(t, "h2", v.dial())
			flow = min(flow, time.Since(began))
			began = time.Now()
			require.False(t, v.Control().Bindings.IsLeftOver("web", control.Binding{Client: client.Addr()}, 0))
			binding = min(binding, time.Since(began))
		}
		return flow, binding
	}
	shortFlow, shortBinding := quickest(1)
	longFlow, longBinding := quickest(100_000)
	require.Less(t, longFlow, 10*shortFlow)
	require.Less(t, longBinding, 50*shortBinding)
}
