package dpr_test

import (
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// A barePair is the engine of h1, which Update has told of the idle peer h2. Both have the services web and mail.
type barePair struct {
	*fixture
	mode  dpr.ForwardingMode
	hosts []lb.Host
	log   strings.Builder
	port  uint16 // of the last client
}

// firstEligiblePeer chooses as least connections does beside an idle peer.
var firstEligiblePeer = lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
	peer := slices.IndexFunc(s.Hosts, func(h lb.Host) bool { return !h.IsLocal() && h.Eligible() })
	return lb.PickerFunc(func(lb.Flow, time.Duration) lb.Choice { return s.Choose(peer) })
})

func pairServices(policy lb.Policy) []dpr.Service {
	return []dpr.Service{
		{Name: "web", Port: 80, Addrs: selfHost.Frontends, Policy: policy},
		{Name: "mail", Port: 25, Addrs: selfHost.Frontends, Policy: policy},
	}
}

func newBarePair(t *testing.T, mode dpr.ForwardingMode, policy lb.Policy) *barePair {
	cryptotest.SetGlobalRandom(t, 1)
	b := &barePair{mode: mode, port: 1024, hosts: []lb.Host{
		{ID: "h1", Weight: 1, Flags: lb.Local, Frontends: selfHost.Frontends},
		{ID: "h2", Weight: 1, Addr: peerAddr, Frontends: []netip.Addr{peerAddr, peerAddr6}},
	}}
	logger := slog.New(slog.NewTextHandler(&b.log, nil))
	e := newEngine(t, dpr.Config{Mode: mode, MaxFlows: 1 << 14, Shards: 2, Services: pairServices(policy), Logger: logger})
	b.fixture = &fixture{t: t, Engine: e, now: time.Now()}
	b.update()
	return b
}

func eachBareMode(t *testing.T, test func(t *testing.T, b *barePair)) {
	for name, mode := range map[string]dpr.ForwardingMode{"by link": dpr.L2, "by tunnel": dpr.Tunnel} {
		t.Run(name, func(t *testing.T) { test(t, newBarePair(t, mode, firstEligiblePeer)) })
	}
}

func (b *barePair) update() {
	for _, service := range []string{"web", "mail"} {
		require.NoError(b.t, b.Update(service, &lb.Snapshot{Hosts: b.hosts}, b.now))
	}
}

func (b *barePair) nextClient(to netip.AddrPort) handshake {
	b.port++
	from := client.Addr()
	if to.Addr().Is6() {
		from = client6.Addr()
	}
	return handshake{b.fixture, netip.AddrPortFrom(from, b.port), to}
}

// What becomes of a client's SYNs at h2.
type peerBehaviour int

const (
	peerAnswers peerBehaviour = iota
	peerDrops
)

// dial connects a new client, and reports whether its first SYN went to h2.
func (b *barePair) dial(to netip.AddrPort, peer peerBehaviour) (triedPeer bool) {
	defer b.advance(0)
	h := b.nextClient(to)
	first := h.send(syn, 1000, 0)
	triedPeer = first.Verdict == dpr.ToPeer
	switch {
	case triedPeer && peer == peerDrops:
		b.repeatUntilServedHere(h)
	case first.Mode == dpr.Relayed:
		h.fromPeer("h2", h.accept(77))
	}
	h.send(ack, 1001, 78)
	return triedPeer
}

// repeatUntilServedHere repeats a SYN each second, as Linux does, until this host's server replies with the number 77.
func (b *barePair) repeatUntilServedHere(h handshake) {
	isForStack := func(p dpr.Packet) bool { return p.Verdict == dpr.ToStack }
	for repeats := 0; !slices.ContainsFunc(h.after(200*time.Millisecond), isForStack); repeats++ {
		require.Less(b.t, repeats, 3)
		b.advance(800 * time.Millisecond)
		h.send(syn, 1000, 0)
	}
	h.fromNetwork(h.accept(77))
}

// countTries returns how many of n clients, each after a pause, were sent to h2.
func (b *barePair) countTries(n int, pause time.Duration, to netip.AddrPort, peer peerBehaviour) (tries int) {
	for range n {
		b.advance(pause)
		if b.dial(to, peer) {
			tries++
		}
	}
	return tries
}

const ejectionWarning = `does not reply`

func (b *barePair) eject(to netip.AddrPort) {
	require.Equal(b.t, 4, b.countTries(4, 0, to, peerDrops))
	require.Contains(b.t, b.log.String(), ejectionWarning)
}

func TestBareEngineAvoidsAPeerThatDrops(t *testing.T) {
	eachBareMode(t, func(t *testing.T, b *barePair) {
		require.Equal(t, 20, b.countTries(20, time.Second, vip, peerAnswers), "the control")
		require.Empty(t, b.log.String())

		b.eject(vip)
		require.Regexp(t, `WARN.*firewall.*peer=h2 service=web frontend=198.51.100.1`, b.log.String())
		require.Equal(t, b.mode == dpr.L2, strings.Contains(b.log.String(), "TunnelAndBack"), "by link, a source filter looks the same")
		b.update()
		maxTries := map[dpr.ForwardingMode]int{dpr.L2: 8, dpr.Tunnel: 60}[b.mode] // a trial by tunnel costs only 150 ms
		require.LessOrEqual(t, b.countTries(300, 100*time.Millisecond, vip, peerDrops), maxTries)
		require.Equal(t, 1, strings.Count(b.log.String(), "\n"))

		require.Equal(t, 20, b.countTries(20, 0, vip6, peerAnswers), "the other IP version")
		require.Equal(t, 20, b.countTries(20, 0, netip.AddrPortFrom(vip.Addr(), 25), peerAnswers), "the other service")
	})
}

// The clients get h2's SYN-ACKs only when this host relays them.
func TestBareRouterBehindASourceFilter(t *testing.T) {
	for fixed, want := range map[dpr.ForwardingMode]dpr.ForwardingMode{dpr.NoPath: dpr.TunnelAndBack, dpr.Tunnel: dpr.Tunnel} {
		synctest.Test(t, func(t *testing.T) {
			r := runClustered(t, -1, func(cfg *dpr.Config, _ *fakeCluster) { cfg.Mode = fixed })
			b := &fixture{t: t, Engine: r.Engine}
			for port := range 4 {
				h := handshake{b, clientPort(1024 + port), vip}
				require.Equal(t, dpr.Tunnel, processOne(r.Engine, h.segment(syn, 1000, 0), time.Now()).Mode)
				b.now = <-time.After(time.Second)
				h.send(syn, 1000, 0)
				h.fromPeer("h2", h.accept(77))
				h.send(ack, 1001, 78)
			}
			require.Equal(t, want, processOne(r.Engine, tcp(syn, 1, 0), <-time.After(time.Second)).Mode)
			r.stop(t)
			require.Contains(t, r.log.String(), "source filter")
			require.Equal(t, fixed == dpr.Tunnel, strings.Contains(r.log.String(), "Config.Mode"))
		})
	}
}

func TestMendedPeerComesBack(t *testing.T) {
	for name, tt := range map[string]struct {
		clients int
		pause   time.Duration
	}{
		"many clients": {101, 0},
		"few clients":  {40, time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			eachBareMode(t, func(t *testing.T, b *barePair) {
				b.eject(vip)
				b.eject(vip6)
				b.countTries(tt.clients, tt.pause, vip6, peerAnswers)
				require.Equal(t, 20, b.countTries(20, 0, vip6, peerAnswers))
				require.Contains(t, b.log.String(), "again")
				require.Less(t, b.countTries(20, 0, vip, peerDrops), 10, "IPv4 is still broken")
			})
		})
	}
}

func TestPolicySeesAPeerThatDropsAllAsUnhealthy(t *testing.T) {
	var seen lb.Flags
	b := newBarePair(t, dpr.L2, lb.PolicyFunc(func(s *lb.Snapshot) lb.Picker {
		seen |= s.Hosts[1].Flags // for either service
		return firstEligiblePeer(s)
	}))
	b.eject(vip)
	require.Zero(t, seen)
	b.eject(vip6)
	require.Equal(t, lb.Unhealthy, seen)
	require.Zero(t, b.hosts[1].Flags, "the program's snapshot stays as it is")
}

func TestForgedHandshakesGetNoPeerAvoided(t *testing.T) {
	eachBareMode(t, func(t *testing.T, b *barePair) {
		for i := range uint32(40) {
			h := b.nextClient(vip)
			h.requireForward(h.send(syn, 1000, 0), "h2")
			b.repeatUntilServedHere(h)
			if i%2 == 0 {
				h.send(ack, 1001, 79+i) // a blind guess
			}
			b.advance(0)
		}
		require.EqualValues(t, 40, b.Stats().Redispatched)
		require.Empty(t, b.log.String())
	})
}

func TestForgedSYNsKeepNoPeerInUse(t *testing.T) {
	b := newBarePair(t, dpr.L2, firstEligiblePeer)
	tries := 0
	for range 50 {
		for range 10 {
			b.nextClient(vip).send(syn, 1000, 0)
		}
		tries += b.countTries(1, 100*time.Millisecond, vip, peerDrops)
	}
	require.InDelta(t, 5, tries, 1)
}

func TestLossyClientGetsNoPeerAvoided(t *testing.T) {
	eachBareMode(t, func(t *testing.T, b *barePair) {
		for range 10 {
			require.Equal(t, 3, b.countTries(3, 0, vip, peerDrops))
			require.True(t, b.dial(vip, peerAnswers))
		}
		require.Empty(t, b.log.String())
	})
}

func TestAvoidedPeerIsTheLastResort(t *testing.T) {
	eachBareMode(t, func(t *testing.T, b *barePair) {
		b.eject(vip)
		b.eject(vip6)
		b.hosts[0].Flags |= lb.Unhealthy
		b.update()
		for range 20 {
			b.requireForward(b.nextClient(vip).send(syn, 1000, 0), "h2")
		}
	})
}

// A peer that dies is silent, too, but its reports tell when that ends.
func TestPeerThatReturnsIsNotAvoided(t *testing.T) {
	b := newBarePair(t, dpr.L2, firstEligiblePeer)
	b.eject(vip)
	for _, flags := range []lb.Flags{lb.Stale, 0} {
		b.hosts[1].Flags = flags
		b.update()
	}
	require.Equal(t, 20, b.countTries(20, 0, vip, peerAnswers))
}

// A redirected connection would break when the program ends.
func TestHostThatStopsRedirectingMakesNoTrials(t *testing.T) {
	b := newBarePair(t, dpr.Tunnel, firstEligiblePeer)
	b.eject(vip)
	require.NoError(t, b.SetServices(pairServices(firstEligiblePeer)))
	require.InDelta(t, 25, b.countTries(202, 0, vip, peerDrops), 15, "the control")
	require.NoError(t, b.SetServices(pairServices(policies.Stay{})))
	require.Zero(t, b.countTries(202, time.Second, vip, peerAnswers))
}
