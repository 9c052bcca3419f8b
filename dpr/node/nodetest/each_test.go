package nodetest_test

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
)

// Each host reports the load of its own function, also after a restart.
func TestEachHostHasItsLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		loaded := func(load int) node.Config {
			cfg := web(t)
			cfg.Services[0].Load = func() int { return load }
			return cfg
		}
		c := nodetest.NewEach(t, loaded(50), loaded(40), loaded(0))
		for i := range 3 {
			serve(t, c, i, 80)
		}
		c.Restart(1)
		c.WaitReady()
		time.Sleep(time.Second)
		for i, want := range []int{50, 40, 0} {
			require.Equal(t, want, c.Node(i).Status().Services["web"].Waiting)
		}
		require.Equal(t, "host2", get(c, "host0:80"))
	})
}

// WaitReady expects no service of a host that lacks it, and no peer for a service that only one host has.
func TestHostsWithOtherServices(t *testing.T) {
	www, api, mail := node.Service{Name: "www", Port: 80}, node.Service{Name: "api", Port: 81}, node.Service{Name: "mail", Port: 25}
	for name, addr := range map[string]netip.Addr{"IPv4": {}, "IPv6": netip.IPv6Loopback()} {
		bubble.Run(t, name, func(t *testing.T) {
			cfgs := []node.Config{
				{Services: []node.Service{www, api}},
				{Services: []node.Service{www}},
				{Services: []node.Service{api}, Addr: addr},
				{Services: []node.Service{mail}},
				{},
			}
			c := nodetest.NewEach(t, cfgs...)
			for i, cfg := range cfgs {
				require.Equal(t, addr.Is6(), c.Config(i).Addr.Is6())
				for _, s := range cfg.Services {
					serve(t, c, i, s.Port)
				}
			}
			c.WaitReady()
			c.Node(0).Drain(node.StopServing)
			require.Equal(t, "host1", get(c, "host0:80"))
			require.Equal(t, "host2", get(c, "host0:81"))
			require.Equal(t, "host3", get(c, "host3:25"))
		})
	}
}
