package nodetest_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/lb"
)

// A rare client goes to the host with the least Service.Load, also if there are more hosts than are watched.
func TestOwnLoadIsKnownAfterAPause(t *testing.T) {
	const hosts = 10
	synctest.Test(t, func(t *testing.T) {
		var idle atomic.Int32 // the host without load
		cfg := web(t)
		cfg.Services[0].Policy = lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
			return lb.PickerFunc(func(lb.Flow, time.Duration) lb.Choice {
				if idle.Load()%2 == 0 { // It makes no difference.
					s.Watch()
				}
				for i := range s.Hosts {
					if load, isKnown := s.Hosts[i].Waiting(); isKnown && load == 0 {
						return s.Choose(i)
					}
				}
				return lb.Choice{}
			})
		})
		c := nodetest.New(t, hosts, cfg)
		for host := range hosts {
			serve(t, c, host, 80)
			own := c.Config(host)
			own.Services[0].Load = func() int {
				if int(idle.Load()) == host {
					return 0
				}
				return 1
			}
			require.NoError(t, c.Node(host).Reconfigure(own))
		}
		c.WaitReady()
		for host := 1; host < hosts; host++ {
			idle.Store(int32(host))
			time.Sleep(3 * time.Second) // longer than a watch lasts
			require.Equal(t, fmt.Sprint("host", host), get(c, "host0:80"))
		}
	})
}
