package dpr_test

import (
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/tracking"
	"github.com/carom-dpr/carom/lb"
)

// enter lets the kernel carry a connection to h2.
func (c *carrying) enter(port int, state dpr.FlowState) {
	f := enginectl.Flow{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: clientPort(port), Frontend: vip}, Peer: c.PeerID("h2")}
	require.True(c.t, c.AddFlow(&f, c.now))
	c.kernel.flows[ends(&f)].State, c.alive[f.Client] = state, tracking.Open
}

func TestCarriedFlowsAreListed(t *testing.T) {
	c := newCarrying(t)
	c.enter(1, dpr.Established)
	c.enter(2, dpr.Established)
	require.Equal(t, 2, c.flows())
	for f := range c.Flows(c.now) {
		if f.Service == "web" {
			return
		}
	}
	require.Fail(t, "the flows do not name their service")
}

func TestCarriedFlowsAreCountedOnceASecond(t *testing.T) {
	c := newCarrying(t)
	c.pass(time.Second)
	c.enter(1, dpr.Established)
	for want := range 2 {
		c.pass(time.Second / 2)
		require.Equal(t, want, c.Stats().Flows[dpr.Established])
	}
}

func TestRepeatedSYNOfACarriedFlowCountsOnce(t *testing.T) {
	c := newCarrying(t)
	c.send(tcp(syn, 0, 0), tcp(syn, 0, 0))
	require.EqualValues(t, 1, c.Stats().Services["web"].RedirectedOut)
}

func TestDatagramsServedHereAreCarried(t *testing.T) {
	c := newCarrying(t)
	c.choose("self")
	c.send(datagram(client, 1, dprtest.Options{}))
	c.live(2 * time.Second)
	require.Len(t, c.kernel.flows, 1)
	require.False(t, c.only().Lost)
}

func TestPacketsOfCarriedFlowsThatNeedTheEngine(t *testing.T) {
	c := newCarrying(t)
	first, second := halves(client, dns, 1)
	c.send(first)
	require.Equal(t, c.PeerID("h2"), c.from(second).Peer)
	require.Equal(t, dpr.Reply, c.from(datagram(client, 1, dprtest.Options{TTL: 1})).Verdict)
	require.Equal(t, dpr.Local, c.from(datagram(client, 1, dprtest.Options{TTL: 2})).Verdict)
}

// Fragments come to the engine, and so do datagrams that were sent before the first was decided about.
func TestPolicyIsAskedOnceAboutACarriedUDPFlow(t *testing.T) {
	for _, host := range []string{"h2", "self"} {
		c := newCarrying(t)
		c.choose(host)
		c.send(datagram(client, 1, dprtest.Options{}))
		c.choose("") // it would refuse
		first, second := halves(client, dns, 1)
		for _, data := range [][]byte{first, second, datagram(client, 1, dprtest.Options{})} {
			require.Contains(t, []dpr.Verdict{dpr.Local, dpr.Forward}, c.from(data).Verdict, host)
		}
	}
}

func TestOnlyCarriedUDPFlowsLeaveAFailingServer(t *testing.T) {
	c := newCarrying(t)
	c.enter(1, dpr.Established)
	c.enter(2, dpr.Embryonic)
	c.send(datagram(client, 1, dprtest.Options{}))
	require.NoError(t, c.SetConstraints("dns", tracking.Constraints{Failing: []string{"h2"}}))
	c.live(time.Second)
	require.Equal(t, 2, c.flows())
	require.NoError(t, c.SetConstraints("web", tracking.Constraints{Failing: []string{"h2"}}))
	c.live(time.Second)
	require.Equal(t, 2, c.flows())
}

func TestCarriedFlowsTimeOutWithoutConfirm(t *testing.T) {
	k := newKernel()
	b := newBenchWith(t, dpr.Config{MaxFlows: 1}, enginectl.Options{Offload: k})
	b.send(tcp(syn, 0, 0))
	k.now = k.now.Add(time.Minute)
	b.pass(time.Minute)
	require.Empty(t, k.flows)
}

func TestSweepPausesWhileQuestionsAreFull(t *testing.T) {
	c := newCarrying(t)
	c.kernel.room = 4100
	for port := range c.kernel.room {
		c.enter(1+port, dpr.Closing)
	}
	c.live(time.Second)
	require.Equal(t, 4096, c.asked)
	c.live(time.Second / 2)
	require.Equal(t, 4100, c.asked)
	c.live(time.Second / 2) // Close must end this round, or TestMain finds its goroutine
}

// A keeper is a policy that serves all here. It calls itself to say how many may follow.
type keeper func() int

func (k keeper) Build(*lb.Snapshot) lb.Picker        { return k }
func (keeper) Pick(lb.Flow, time.Duration) lb.Choice { return lb.Choice{} }
func (k keeper) LocalQuota() int                     { return k() }

func TestReplacedPolicyKeepsNothing(t *testing.T) {
	c := newCarrying(t)
	require.NoError(t, c.SetSocketCounts("web", tracking.SocketCounts{Live: new(atomic.Int32)}))
	var err error
	require.NoError(t, c.SetSnapshot("web", keeper(func() int {
		err = c.SetSnapshot("web", c.policy, &lb.Snapshot{}, c.now)
		return 9
	}), &lb.Snapshot{}, c.now))
	c.send(tcp(syn, 0, 0))
	require.NoError(t, err)
	require.Zero(t, c.kernel.Counters("", "web").QuotaLimit.Load())
}

// No timeout ends a carried flow while its peer answers questions.
func TestCarriedFlowOfARemovedServiceEndsWithItsSocket(t *testing.T) {
	c := newCarrying(t)
	c.enter(1, dpr.Established)
	c.enter(2, dpr.Established)
	require.NoError(t, c.SetServices(nil))
	c.alive[clientPort(1)] = tracking.Gone
	c.live(3 * time.Second)
	require.Equal(t, clientPort(2), c.only().Client)
}

func TestKeeperWithAFault(t *testing.T) {
	b := newBench(t, small)
	require.NoError(t, b.SetSocketCounts("web", tracking.SocketCounts{Live: new(atomic.Int32)}))
	require.NoError(t, b.SetSnapshot("web", keeper(func() int { panic("not today") }), &lb.Snapshot{}, b.now))
	require.Equal(t, dpr.Local, b.from(tcp(syn, 0, 0)).Verdict)
	require.ErrorContains(t, b.SetSnapshot("web", b.policy, &lb.Snapshot{}, b.now), "not today")
}

func TestNoPeerAnswersForAFlowThatWasJustLeftHere(t *testing.T) {
	c := newCarrying(t)
	c.choose("self")
	c.send(tcp(syn, 0, 0))
	c.enter(int(client.Port()), dpr.Established)
	require.Equal(t, dpr.Drop, c.fromPeer("h2", dprtest.TCP(vip, client, dprtest.Options{Flags: ack})).Verdict)
}

func TestSweepKeepsFlowsOfPeersThatCameMeanwhile(t *testing.T) {
	c := newCarrying(t)
	require.NoError(t, c.SetPeers(nil))
	c.kernel.listing = sync.OnceFunc(func() {
		require.NoError(t, c.SetPeers([]dpr.Peer{{Name: "h2"}}))
		c.enter(1, dpr.Established)
	})
	c.pass(time.Second)
	require.Len(t, c.kernel.flows, 1)
}

func TestOldCarriedFlowIsAskedAboutAfterASilence(t *testing.T) {
	c := newCarrying(t)
	c.enter(1, dpr.Established)
	for _, f := range c.kernel.flows {
		f.since = f.since.Add(-time.Hour)
	}
	for want := range 2 {
		c.live(10 * time.Second)
		require.Equal(t, want, c.asked)
	}
}

// The kernel compares counters that wrap, so more would look like less.
func TestKeeperGetsLessThanHalfOfTheCounter(t *testing.T) {
	c := newCarrying(t)
	require.NoError(t, c.SetSocketCounts("web", tracking.SocketCounts{Live: new(atomic.Int32)}))
	require.NoError(t, c.SetSnapshot("web", keeper(func() int { return math.MaxInt }), &lb.Snapshot{}, c.now))
	c.send(tcp(syn, 0, 0))
	require.Positive(t, int32(c.kernel.Counters("", "web").QuotaLimit.Load()))
}

func TestPiecesOfAnAnswerBypassTheKernel(t *testing.T) {
	c := newCarrying(t)
	require.NoError(t, c.SetPeers([]dpr.Peer{{Name: "h2", Node: vip}}))
	c.requireForward(c.from(dprtest.UDP(dns, client, dprtest.Options{Payload: make([]byte, 2000)})), "h2")
	c.requireForward(c.extra()[0], "h2")
}

// Under a light load, a request each second would cost more than the connections do.
func TestQueriesAboutEndedFlowsGather(t *testing.T) {
	for perSecond, want := range map[int]int{2: 20, 40: 5} {
		c, port, requests := newCarrying(t), 0, 0
		for second := range 30 {
			for range perSecond {
				port++
				c.enter(port, dpr.Closing)
				c.alive[clientPort(port)] = tracking.Gone
			}
			for _, f := range c.kernel.flows { // the newest have ended just before the next round
				if f.since.Equal(c.kernel.now) {
					f.since = f.since.Add(time.Second / 2)
				}
			}
			before := len(c.kernel.flows)
			c.live(time.Second)
			if second >= 10 && len(c.kernel.flows) < before {
				requests++
			}
		}
		require.Equal(t, want, requests)
		c.live(2 * time.Second)
		require.Empty(t, c.kernel.flows, "the last ones do not wait")
	}
}
