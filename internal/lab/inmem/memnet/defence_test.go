package memnet

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/logtest"
)

// receives reports whether the network delivers an address's packets to a machine.
func (m *machine) receives(a netip.Addr) bool { return slices.Contains(m.endpoint.Load().Addrs(), a) }

// A host that is cut off from its peers keeps its address only if its clients still reach it.
func TestLiveHostDefendsItsAddress(t *testing.T) {
	for name, tt := range map[string]struct {
		hosts     int
		fault     event
		keepsAddr bool
	}{
		"one of three is cut off": {3, event{Kind: partitioned, Sides: 1}, true},
		"two hosts are parted":    {2, event{Kind: partitioned, Sides: 1}, true},
		"its link is down":        {3, event{Kind: linkLost}, false},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			logtest.Expect(t, logtest.Outage)
			c := newTestbed(t, tt.hosts)
			owner := c.machines[0]
			var wasTakenOver, keepsAddr bool
			c.run(func() {
				time.Sleep(5 * time.Second)
				c.fault.Store(&tt.fault)
				wasTakenOver = await(10*time.Second, owner.isProxied)
				time.Sleep(time.Second)
				keepsAddr = owner.receives(owner.frontend)
			})
			require.True(t, wasTakenOver)
			require.Equal(t, tt.keepsAddr, keepsAddr)
		})
	}
}
