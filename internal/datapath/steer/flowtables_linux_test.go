package steer

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/skip"
)

// This needs no flowtable, which many kernels lack. TestGuestFlowtable has one.
func TestOnlyNATOfAServiceCounts(t *testing.T) {
	// This test starts processes, so it is not parallel.
	skip.Without(t, "nft")
	r := newHosts(t)
	state := defaultState()
	withWide := state.Services
	state.Services = []dpr.Service{
		{Proto: dpr.TCP, Port: 80, PortEnd: 82, Addrs: withWide[0].Addrs[:2]},
		{Proto: dpr.UDP, Port: 53, Addrs: withWide[0].Addrs[:2]},
	}
	r.open(t, Config{Services: state.Services})
	translates := func(rule string) bool {
		r.server.Nft(t, "table inet nat; delete table inet nat; table inet nat { chain c { type nat hook prerouting priority dstnat; "+rule+"; }; }")
		r.mu.Lock()
		defer r.mu.Unlock()
		return r.mayTranslateService()
	}
	const to, unrelated = " dnat ip to 172.17.0.2", "tcp dport 2222"
	for condition, want := range map[string]bool{
		unrelated:                         false,
		"tcp dport 53":                    false,
		"ip daddr 192.0.2.9 tcp dport 80": false,
		"tcp dport 80":                    true,
		"tcp dport 82":                    true,
		"udp dport 53":                    true,
		"iifname eth0":                    true,
	} {
		require.Equal(t, want, translates(condition+to), condition)
	}
	require.True(t, translates("tcp dport 80 dnat ip6 to fd09::2"))

	state.Services[0].PortEnd = 3000
	require.NoError(t, r.Apply(state))
	require.True(t, translates(unrelated+to), "the service has got the port")
	state.Services = withWide
	require.NoError(t, r.Apply(state))
	require.True(t, translates(unrelated+to), "a /64 is not followed through the rules")
}
