package memnet

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A new router listens for two periods, unless its checkpoint tells it that it has heard all there is to hear.
func TestRestartIsQuickIfAllPeersAreKnown(t *testing.T) {
	logtest.Expect(t, logtest.Outage, logtest.ServerDown)
	addUDPService := func(m *machine, cfg *node.Config) {
		cfg.Services = append(cfg.Services, node.Service{Name: "game", Proto: dpr.UDP, Port: 7000, Addrs: []netip.Addr{m.frontend}})
	}
	for name, tt := range map[string]struct {
		meanwhile func(*testbed)
		isQuick   bool
	}{
		"all peers report":       {func(*testbed) {}, true},
		"a peer's router is off": {func(c *testbed) { c.machines[2].stopRouter() }, false},
		"a UDP service is new":   {func(c *testbed) { c.configure = addUDPService }, false},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			c := newTestbed(t, 3)
			a := c.machines[0]
			var isJoining bool
			var hostsUp int
			c.run(func() {
				<-time.After(3 * time.Second)
				a.stopRouter()
				tt.meanwhile(c)
				a.startRouter()
				<-time.After(reports.DefaultPeriod * 3 / 2)
				status := statusOf(a.node)
				isJoining = status.Joining
				for _, m := range status.Members {
					if m.State == reports.Up {
						hostsUp++
					}
				}
			})
			require.Equal(t, tt.isQuick, !isJoining)
			require.Equal(t, tt.isQuick, hostsUp == len(c.machines))
		})
	}
}
