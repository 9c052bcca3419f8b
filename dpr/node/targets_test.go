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

	"github.com/carom-dpr/carom/loadinfo"
)

func TestWhoIsAdmitted(t *testing.T) {
	peer := netip.MustParseAddr("192.0.2.2")
	list := func(addr string) []netip.AddrPort {
		return []netip.AddrPort{netip.AddrPortFrom(netip.MustParseAddr(addr), 6082)}
	}
	for name, tt := range map[string]struct {
		cfg  Config
		want bool
	}{
		"listed":              {Config{Peers: list("192.0.2.2")}, true},
		"listed in IPv6 form": {Config{Peers: list("::ffff:192.0.2.2")}, true},
		"another is listed":   {Config{Peers: list("192.0.2.3")}, false},
		"broadcast":           {Config{Peers: list("192.0.2.255")}, false},
		"with a key":          {Config{Keys: make([]loadinfo.Key, 1)}, true},
		"in so many words":    {Config{AcceptUnlisted: true}, true},
	} {
		require.Equal(t, tt.want, tt.cfg.admits(peer), name)
	}
}

// Reports follow a name's addresses, and so does admission without a key.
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
		cfg.Peers, cfg.PeerNames, cfg.AcceptUnlisted = nil, []string{"www.example.org"}, false
		require.NoError(t, n.Reconfigure(cfg), "a name need not resolve yet")
		require.Equal(t, ips("192.0.2.1"), n.Status().Targets)
		runUntilEnd(t, n.watchPeerNames)
		for _, step := range []struct {
			answer *[]netip.Addr
			want   string
		}{
			{new(ips("192.0.2.1", "127.0.1.1", "192.0.2.2")), "192.0.2.2"}, {nil, "192.0.2.2"}, {new(ips("192.0.2.3")), "192.0.2.3"},
		} {
			answer.Store(step.answer)
			time.Sleep(resolveInterval + time.Second)
			require.Equal(t, ips(step.want), n.Status().Targets)
			for _, peer := range ips("192.0.2.2", "192.0.2.3") {
				require.Equal(t, peer.String() == step.want, n.current.Load().admits(peer))
			}
		}
	})
}
