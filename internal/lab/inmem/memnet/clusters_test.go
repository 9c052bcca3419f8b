package memnet

import (
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/platform"
)

// usesPeer lets ten seconds of the bubble's time pass, and reports whether the second host then gets connections.
func usesPeer(n *node.Node) bool {
	<-time.After(10 * time.Second)
	return len(n.Table().Snapshot("web").Hosts) == 2 && n.Table().(*reports.Holder).Table().Members(time.Now())[1].Age < time.Second
}

func TestHostsNeedTheSameClusterName(t *testing.T) {
	for _, name := range []string{"blue", "green", ""} {
		synctest.Test(t, func(t *testing.T) {
			clusterOf := map[string]string{"a": "blue", "b": name}
			p, _ := startRing(t, 2, func(cfg *node.Config) { cfg.Cluster = clusterOf[cfg.ID] })
			require.Equal(t, name == "blue", usesPeer(p.a.node), name)
			require.Equal(t, name != "blue", statusOf(p.a.node).Reports.OtherCluster > 0, name)
		})
	}
}

// Being listed admits nobody, and no function starts a node without a key.
func TestEveryClusterNeedsAKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, _ := startRing(t, 2, func(cfg *node.Config) { cfg.Keys[0] = strings.Repeat(cfg.ID, 32) })
		require.False(t, usesPeer(p.a.node))
		require.Positive(t, statusOf(p.a.node).Reports.UnknownKey)
	})
	cfg := node.Config{ID: "a", Addr: netip.MustParseAddr("198.18.0.1")}
	cfg.Keys = []string{""} // as from an unset variable
	_, errNew := startOn(cfg, platform.Parts{})
	_, errStart := node.Start(cfg)
	for _, err := range []error{cfg.Validate(), errNew, errStart} {
		require.ErrorContains(t, err, "Keys is empty, and every cluster needs a key: give all hosts the same secret")
	}
}

// A new host confirms its report only to the hosts that it has heard. If it misses their first reports, nothing is wrong.
func TestOnlyALastingLossOfReportsIsLogged(t *testing.T) {
	skip.Long(t, "it plays minutes of a cluster")
	const warning = "has not confirmed its report"
	for name, tt := range map[string]struct {
		loss   time.Duration // of the reports to the second host
		period time.Duration // of the reports from the second host
		warns  bool
	}{
		"short":                      {loss: 3 * reports.DefaultPeriod},
		"lasting":                    {loss: 10 * time.Second, warns: true},
		"lasting, with rare reports": {loss: 2 * time.Minute, period: 15 * time.Second, warns: true},
	} {
		t.Run(name, func(t *testing.T) {
			if tt.warns {
				logtest.Expect(t, warning, "peers-unheard")
			}
			synctest.Test(t, func(t *testing.T) {
				c, began := newTestbed(t, 2), time.Now()
				c.configure = func(m *machine, cfg *node.Config) {
					if m.number == 1 {
						cfg.Period = tt.period
					}
				}
				c.network.SetFilter(func(_, to *dprtest.Endpoint, pkt []byte) bool {
					return c.numberOf(to) != 1 || !isReport(pkt) || time.Since(began) > tt.loss
				})
				c.run(func() { <-time.After(tt.loss + tt.period + 5*time.Second) })
				log := c.log.text.String()
				require.Equal(t, tt.warns, strings.Contains(log, warning), log)
				require.Regexp(t, "on=a .*host-joined", log)
			})
		})
	}
}
