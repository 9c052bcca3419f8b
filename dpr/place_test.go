package dpr_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/dprtest"
	"github.com/carom-dpr/carom/internal/tracking"
)

func TestDirectClientGetsTheHostThatItDials(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		unhealthy := func(c *tracking.Constraints) {
			c.Direct = []netip.Prefix{netip.PrefixFrom(v.from.Addr(), v.from.Addr().BitLen())}
			c.LocalExcluded, c.Failing = true, []string{""}
		}
		v.setCandidates(map[string]string{"self": "unhealthy"}, unhealthy)
		require.Equal(t, []string{"self", "h2"}, []string{v.dial(), v.next().dial()})
		if v.proto() == dpr.TCP {
			refusal := v.fromNetwork(dprtest.TCP(v.to, v.from, dprtest.Options{Flags: rstAck, Ack: uint32(v.from.Port()) + 1}))
			require.NotEqual(t, dpr.Drop, refusal.Verdict)
			require.Empty(t, v.takeDeferred(), "no peer gets the SYN")
		}

		v.setCandidates(nil, unhealthy, func(c *tracking.Constraints) { c.TakenOver = []netip.Addr{v.to.Addr()} })
		require.Contains(t, []string{wasReset, dropped}, v.dial())
	})
}
