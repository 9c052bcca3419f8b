package node

import (
	"context"
	"errors"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/load/resolve"
)

// Reports follow a name's addresses.
func TestPeerNames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var answer atomic.Pointer[[]netip.Addr]
		n := new(stub).node(t)
		n.cfg.resolver.Lookup = func(_ context.Context, network, name string) ([]netip.Addr, error) {
			if addrs := answer.Load(); addrs != nil && network+" "+name == "ip4 www.example.org" {
				return *addrs, nil
			}
			return nil, errors.New("no such host")
		}
		cfg := n.cfg
		cfg.Peers = []string{"www.example.org"}
		require.NoError(t, n.Reconfigure(cfg), "a name need not resolve yet")
		require.Equal(t, ips("192.0.2.1"), n.Status().Targets)
		runUntilEnd(t, n.followPeerNames)
		for _, step := range []struct {
			answer *[]netip.Addr
			want   string
		}{
			{new(ips("192.0.2.1", "127.0.1.1", "192.0.2.2")), "192.0.2.2"}, {nil, "192.0.2.2"}, {new(ips("192.0.2.3")), "192.0.2.3"},
		} {
			answer.Store(step.answer)
			time.Sleep(resolve.Interval + time.Second)
			require.Equal(t, ips(step.want), n.Status().Targets)
		}
	})
}
