package memnet

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/internal/lab/logtest"
	"github.com/carom-dpr/carom/internal/platform"
)

// A booting host's switch port forwards late. The host must not take that silence for a lack of peers.
func TestGuardOutlastsASlowSwitchPort(t *testing.T) {
	for name, tt := range map[string]struct {
		hosts            int
		portDelay        time.Duration
		earliest, latest time.Duration // for the end of the hold
	}{
		"the port forwards at once":      {3, 0, 0, 5 * time.Second},
		"spanning tree":                  {3, 30 * time.Second, 30 * time.Second, 35 * time.Second},
		"a lone host hears its gateway":  {1, 0, 0, 3 * time.Second},
		"the gateway is silent for good": {1, 70 * time.Second, 45 * time.Second, 65 * time.Second},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			logtest.Expect(t, logtest.Outage)
			c := newTestbed(t, tt.hosts)
			m := c.machines[0]
			var heldFor atomic.Int64
			c.run(func() {
				time.Sleep(3 * time.Second)
				m.powerOff()
				time.Sleep(5 * time.Second)
				booted := time.Now()
				m.guardedUntil = booted.Add(flow.MaxHold)
				m.lowerGuard = func(part platform.GuardPart) error {
					if part == platform.HeldDatagrams {
						heldFor.Store(int64(time.Since(booted)))
					}
					return nil
				}
				c.fault.Store(&event{Kind: linkLost, Host: m.number})
				m.boot()
				m.startRouter()
				time.Sleep(tt.portDelay)
				c.fault.Store(nil)
				time.Sleep(5 * time.Second)
			})
			require.Greater(t, time.Duration(heldFor.Load()), tt.earliest)
			require.Less(t, time.Duration(heldFor.Load()), tt.latest)
		})
	}
}
