package dpr_test

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/choice"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

func TestDirectClientGetsTheHostThatItDials(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		require.Equal(t, "h2", v.dial())
		unhealthy := func(c *choice.Constraints) {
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

		v.setCandidates(nil, unhealthy, func(c *choice.Constraints) { c.TakenOver = []netip.Addr{v.to.Addr()} })
		require.Contains(t, []string{wasReset, dropped}, v.dial())
	})
}

func TestOnlyUDPSessionsCountForLong(t *testing.T) {
	for name, tt := range map[string]struct {
		requests, replies int
		load              int32
	}{"a query": {1, 1, 0}, "A and AAAA": {2, 2, 0}, "a log": {3, 0, 1}, "a stream": {1, 3, 1}, "a game": {9, 9, 1}} {
		t.Run(name, func(t *testing.T) {
			b := newFixture(t, dpr.Config{})
			b.choose("self")
			for range tt.requests {
				b.fromNetwork(dprtest.UDP(client, dns, dprtest.Options{}))
			}
			for range tt.replies {
				b.fromNetwork(dprtest.UDP(dns, client, dprtest.Options{}))
			}
			b.advance(900 * time.Millisecond)
			require.EqualValues(t, 1, b.ServingGauge("dns").Load())
			b.advance(250 * time.Millisecond)
			require.Equal(t, tt.load, b.ServingGauge("dns").Load())
			require.Equal(t, tt.replies == 0, slices.Collect(b.DescribeFlows(b.now))[0].Unreplied)
			b.advance(time.Hour)
			require.Zero(t, b.Live("", "dns").Load())
		})
	}
}

// The kernel has served the flow while it failed open.
func TestAnsweredUDPFlowStaysHere(t *testing.T) {
	kernel := newFakeOffload()
	kernel.answered = client
	for name, opts := range map[string]dpr.Options{"offloaded": {Offload: kernel}, "steered": {Steering: &fakeSteering{claims: map[dpr.FlowRecord]bool{}}}} {
		t.Run(name, func(t *testing.T) {
			b := newFixtureWith(t, dpr.Config{}, opts)
			b.fromNetwork(dprtest.UDP(dns, client, dprtest.Options{}))
			b.fromNetwork(dprtest.UDP(client, dns, dprtest.Options{}))
			b.fromNetwork(dprtest.UDP(client6, dns6, dprtest.Options{}))
			hosts := map[netip.AddrPort]string{}
			for f := range b.Flows() {
				hosts[f.Client] = f.Peer
			}
			require.Equal(t, map[netip.AddrPort]string{client: "", client6: "h2"}, hosts)
		})
	}
}

func TestSteadyQueriesAreASteadyLoad(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	b.choose("self")
	for i := range uint16(1000) {
		b.fromNetwork(dprtest.UDP(netip.AddrPortFrom(client.Addr(), 1+i), dns, dprtest.Options{}))
		b.advance(2 * time.Millisecond)
		if i > 600 {
			require.InDelta(t, 500, b.ServingGauge("dns").Load(), 3)
		}
	}
	require.NoError(t, b.SetConstraints("dns", choice.Constraints{Behind: true}))
	b.advance(5 * time.Second)
	require.GreaterOrEqual(t, b.ServingGauge("dns").Load(), int32(497), "a host that fails open must not look idle")
	for i := range uint16(2000) {
		b.fromNetwork(dprtest.UDP(netip.AddrPortFrom(client.Addr(), 2000+i), dns, dprtest.Options{}))
		b.advance(2 * time.Millisecond)
	}
	require.InDelta(t, 500, b.ServingGauge("dns").Load(), 5, "nor do its queries add up")
}

func TestReusedPortIsNoSession(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	b.choose("self")
	ask := func(times int, pause time.Duration) int32 {
		for range times {
			b.advance(pause)
			b.fromNetwork(dprtest.UDP(client, dns, dprtest.Options{}))
			b.fromNetwork(dprtest.UDP(dns, client, dprtest.Options{}))
		}
		return b.Live("", "dns").Load()
	}
	require.Equal(t, []int32{0, 1, 1, 0}, []int32{ask(5, 10*time.Second), ask(2, 0), ask(5, 25*time.Second), ask(1, time.Minute)})
}
