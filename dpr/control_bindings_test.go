package dpr_test

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
)

func TestIPv6ClientIsKnownByItsPrefix(t *testing.T) {
	for name, tt := range map[string]struct{ first, second, want string }{
		"a new temporary address": {"2001:db8:c::a", "2001:db8:c:0:8000::b", "h2"},
		"the next /64":            {"2001:db8:c::a", "2001:db8:c:1::a", "h3"},
		"the frontend's /64":      {"2001:db8:f::a", "2001:db8:f::b", "h3"},
		"NAT64":                   {"64:ff9b::192.0.2.1", "64:ff9b::192.0.2.2", "h3"},
		"NAT64 for local use":     {"64:ff9b:1:7::192.0.2.1", "64:ff9b:1:7::192.0.2.2", "h3"},
	} {
		for _, to := range []netip.AddrPort{vip6, dns6} {
			dial := func(b *fixture, from string) string {
				return (&persistentClient{b, netip.AddrPortFrom(netip.MustParseAddr(from), 1000), to}).dial()
			}
			entry := newFixture(t, dpr.Config{})
			entry.setCandidates(nil)
			require.Equal(t, "h2", dial(entry, tt.first), name)

			entry.choose("h3")
			require.Equal(t, tt.want, dial(entry, tt.second), name)

			hash := func(from string) uint64 {
				return entry.Control().Placement.Hash(dpr.TCP, dpr.FlowKey{Client: netip.AddrPortFrom(netip.MustParseAddr(from), 1000), Frontend: to}).Client
			}
			require.Equal(t, tt.want == "h2", hash(tt.first) == hash(tt.second), "%s: policies know a client in the same way", name)
		}
	}
}

func TestBindingLastsWhileItsClientHasFlows(t *testing.T) {
	eachPersistentClient(t, dpr.Config{}, func(t *testing.T, v *persistentClient) {
		idle := v.next()
		v.bindTo("self")
		idle.bindTo("self")
		open := dpr.Flow{Proto: v.proto(), Client: v.from, Frontend: v.to, State: flowstate.Established}
		interval := control.ListingInterval(persistence)
		renewals := 0
		for range 2 * persistence / interval {
			v.advance(interval)
			round := v.Control().Bindings.NextRound()
			v.Control().RenewBinding(open, v.now)
			for range v.Control().Bindings.Updates(round, v.now) {
				renewals++
			}
		}
		require.InDelta(t, 6, renewals, 2, "the peers hear of only a few uses in a persistence")
		require.Equal(t, "h2", idle.dial())

		v.advance(interval + persistence - time.Second) // The flow has ended just before the next listing.
		host, isBound := v.Control().Bindings.Find(open.Proto, open.FlowKey, v.now)
		require.True(t, isBound)
		require.Empty(t, host.ID)
		v.advance(persistence/4 + 2*time.Second)
		require.Equal(t, "h2", v.dial())
	})
}

func TestShorterPersistenceHoldsAtOnce(t *testing.T) {
	const shorter = 10 * time.Second
	busy := &persistentClient{newFixture(t, small), client, vip}
	idle := busy.next()
	busy.setCandidates(nil)
	busy.Control().Bindings.Prove("web", busy.from.Addr(), busy.now)
	busy.Control().Bindings.Prove("web", idle.from.Addr(), busy.now)
	busy.setCandidates(nil, func(c *control.Constraints) { c.Persistence = shorter })
	busy.Control().Bindings.Expire(busy.now)

	busy.advance(shorter)
	round := busy.Control().Bindings.NextRound()
	busy.Control().Bindings.Prove("web", busy.from.Addr(), busy.now)
	require.Len(t, maps.Collect(busy.Control().Bindings.Updates(round, busy.now)), 1, "a router that has just started would forget the client")
	busy.advance(shorter)
	require.Equal(t, []string{"self", "h2"}, []string{busy.dial(), idle.dial()})
}

func TestBindingHoldsAtAllPortsAndAddresses(t *testing.T) {
	second := netip.MustParseAddr("198.51.100.11")
	b := newFixture(t, dpr.Config{Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 443, Addrs: []netip.Addr{vip.Addr(), second}}}})
	b.setCandidates(nil)
	require.Equal(t, "h2", (&persistentClient{b, client, vip}).dial())
	b.choose("h3")
	require.Equal(t, "h2", (&persistentClient{b, client, netip.AddrPortFrom(vip.Addr(), 443)}).dial())
	require.Equal(t, "h2", (&persistentClient{b, client, netip.AddrPortFrom(second, 443)}).dial())
	require.Equal(t, "h3", (&persistentClient{b, client, dns}).dial(), "another service")
	require.EqualValues(t, 80, b.Control().Placement.Hash(dpr.TCP, dpr.FlowKey{Client: client6, Frontend: vip6}).Object, "the service has several ports")
}

func TestBindingsOfDirectClients(t *testing.T) {
	b := newFixture(t, small)
	b.setCandidates(nil, func(c *control.Constraints) {
		c.Direct = []netip.Prefix{netip.MustParsePrefix("203.0.113.8/31"), netip.MustParsePrefix("2001:db8:77::9/128")}
	})
	for client, want := range map[string]bool{"203.0.113.9": true, "203.0.113.10": false, "2001:db8:77::": true, "2001:db8:78::": false} {
		require.Equal(t, want, b.Control().Bindings.IsLeftOver("web", control.Binding{Client: netip.MustParseAddr(client)}, 0), client)
	}
	shared := control.Binding{Client: netip.MustParseAddr("2001:db8:77::")}
	require.False(t, b.Control().Bindings.IsLeftOver("web", shared, time.Hour), "others in the /64 have renewed it")
}

// A deploy has moved a client to h3, and then the router of its old host restarts. The client still has a flow there.
func TestOldFlowDoesNotBringAClientBack(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, vip}
	v.setCandidates(nil, func(c *control.Constraints) { c.LacksBindings = true })
	old := dpr.Flow{Proto: dpr.TCP, Client: client, Frontend: vip, State: flowstate.Established}
	v.Control().RenewBinding(old, v.now)
	require.Equal(t, "self", v.dial())
	v.hear("h3", 1, time.Minute)
	v.setCandidates(nil)
	v.Control().RenewBinding(old, v.now)
	require.Equal(t, "h3", v.dial())
}

func TestClientsMoveAtOnce(t *testing.T) {
	for port := range uint16(800) { // with some ports, the two handshakes collide
		first := &persistentClient{newFixture(t, small), netip.AddrPortFrom(client.Addr(), port), vip}
		second := first.next()
		first.setStates(map[string]string{"self": "unhealthy", "h2": "unhealthy"})
		first.bindTo("h2")
		second.bindTo("h2")
		require.Equal(t, "h3h3", first.dial()+second.dial())
		first.complete("h3", false)
		second.complete("h3", false)
		first.setStates(nil)
		require.Equal(t, "h3h3", first.dial()+second.dial())
	}
}

func TestOrderOfCopiesDoesNotMatter(t *testing.T) {
	type copyOf struct {
		host    string
		version uint32
		idle    time.Duration
	}
	copies := []copyOf{{"self", 0, 0}, {"h2", 7, time.Minute}, {"h3", 7, 2 * time.Minute}, {"self", 6, time.Second}, {"self", 9, persistence}}
	random := rand.New(rand.NewPCG(1, 2))
	v := &persistentClient{from: client, to: vip}
	wins := map[uint32]int{}
	for range 40 {
		v = v.next()
		var results []control.Binding
		for range 5 {
			v.fixture = newFixture(t, small)
			v.setCandidates(nil)
			for _, i := range random.Perm(len(copies)) {
				v.hear(copies[i].host, copies[i].version, copies[i].idle)
			}
			results = append(results, v.listBindings()...)
		}
		require.Len(t, slices.Compact(results), 1)
		require.EqualValues(t, 7, results[0].Version, "the copy whose time is over does not count")
		require.Zero(t, results[0].Idle)
		wins[results[0].Host]++
	}
	require.Greater(t, min(wins[hostHashes["h2"]], wins[hostHashes["h3"]]), 10, "no host wins all ties")
}

// A peer whose clock is a little late still has the binding that the client had before, after many moves.
func TestClientThatComesBackKeepsItsNewHost(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, dns}
	v.setCandidates(nil)
	oldVersion := uint32(v.now.Unix()) + 100
	v.hear("h3", oldVersion, 0)
	v.advance(persistence)
	require.Equal(t, "h2", v.dial())
	v.hear("h3", oldVersion, persistence-time.Second)
	require.Equal(t, "h2", v.dial())
}

// A move wins even if the binding was made by a host whose clock is far ahead.
func TestMoveBeatsAnyVersion(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, dns}
	v.setStates(map[string]string{"self": "unhealthy", "h3": "unhealthy"})
	v.hear("h3", 1<<32-2, 0)
	require.Equal(t, "h2", v.dial())
	v.setStates(nil)
	v.hear("h3", 1<<32-2, 0)
	require.Equal(t, "h2", v.dial())
}

func TestHostRepeatsWhatOthersMayLack(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, vip}
	v.setCandidates(nil)
	isRepeated := func(host string, version uint32) bool {
		round := v.Control().Bindings.NextRound()
		v.hear(host, version, 0)
		for range v.Control().Bindings.Updates(round, v.now) {
			return true
		}
		return false
	}
	require.False(t, isRepeated("h2", 5), "a peer's client")
	require.True(t, isRepeated("h3", 4), "the sender has an outdated copy")
	require.True(t, isRepeated("self", 6), "the sender may die before it has told all hosts")
	require.False(t, isRepeated("self", 6), "hosts must not echo each other")
}

func TestNewFlowsWaitForTheBindingsAfterABoot(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, vip}
	v.Control().Placement.HoldNewFlows([]netip.Addr{vip.Addr()})
	v.setCandidates(nil, func(c *control.Constraints) { c.AwaitsBindings = true })
	require.Equal(t, dropped, v.dial())
	v.setCandidates(nil)
	require.Equal(t, "h2", v.dial(), "TCP waits for no further peer")
	require.Equal(t, dropped, (&persistentClient{v.fixture, client, dns}).dial())
}

func TestDryRunHoldsNoSYNAfterABoot(t *testing.T) {
	v := &persistentClient{newFixture(t, small), client, vip}
	v.choose("self")
	v.Control().Placement.HoldNewFlows([]netip.Addr{vip.Addr()})
	v.setCandidates(nil, inDryRun, func(c *control.Constraints) { c.AwaitsBindings = true })
	require.Equal(t, "self", v.dial())
}

func TestNewFlowsWaitForTheBindingsAfterARestart(t *testing.T) {
	for name, tt := range map[string]struct {
		awaits bool
		wait   time.Duration // what is left of the wait for the router
		want   string
	}{
		"they are about to come": {awaits: true, wait: time.Second, want: dropped},
		"they have come":         {wait: time.Second, want: "h2"},
		"they take too long":     {awaits: true, want: "h2"},
	} {
		v := &persistentClient{newFixture(t, small), client, vip}
		v.setCandidates(nil, func(c *control.Constraints) {
			c.AwaitsBindings = tt.awaits
			c.WaitUntil = v.now.Add(tt.wait)
		})
		require.Equal(t, tt.want, v.dial(), name)
	}
}
