package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/tracking"
)

// roundsAsked lets n rounds pass, with the client's packets before each. It returns the
// rounds that brought a question, and answers each with life.
func (b *bench) roundsAsked(n int, round time.Duration, life tracking.SocketState, pkts ...[]byte) (rounds []int) {
	for i := range n {
		b.send(pkts...)
		b.pass(round)
		for _, q := range b.TakeQueries(nil) {
			rounds = append(rounds, i+1)
			b.SetSocketState(&q, life, b.now)
		}
	}
	return rounds
}

func TestNewFlowsAreAskedAboutEveryFewSeconds(t *testing.T) {
	for name, pkts := range map[string][][]byte{"silent": nil, "busy": {tcp(ack, 1, 0)}} {
		c := newConfirmer(t, small)
		c.connect()
		require.Equal(t, []int{1, 2, 4, 8, 12, 16}, c.roundsAsked(16, time.Second, tracking.Opening, pkts...), name)
	}
}

func TestSilentFlowsAreAskedAboutMoreAndMoreRarely(t *testing.T) {
	c := newConfirmer(t, small)
	c.connect()
	c.roundsAsked(1, time.Second, tracking.Open)
	require.Equal(t, []int{1, 2, 4, 8, 16, 32, 64, 128, 256, 384, 512}, c.roundsAsked(600, 15*time.Second, tracking.Open))
	require.Equal(t, 600*15*time.Second, c.only().Idle)
}

func TestDeniedFlowIsAskedAboutOnlyIfItComesBack(t *testing.T) {
	for name, pkts := range map[string][][]byte{"silence": nil, "SYN": {tcp(syn, 0, 0)}, "ACK": {tcp(ack, 1, 0)}} {
		c := newConfirmer(t, small)
		c.connect()
		c.roundsAsked(1, time.Second, tracking.Gone)
		c.send(pkts...)
		require.Len(t, c.roundsAsked(9, time.Second, tracking.Open), len(pkts), name)
	}
}

func TestPeerThatCannotTellCountsAsSilent(t *testing.T) {
	c := newConfirmer(t, small)
	c.connect()
	c.roundsAsked(30, time.Second, tracking.Unknown)
	require.Equal(t, dpr.Unconfirmed, c.only().State, "an idle flow may still be evicted")
	c.roundsAsked(30, time.Second, tracking.Unknown)
	require.Equal(t, dpr.Established, c.only().State)
}

func TestNewTimeoutsHoldWithQuestions(t *testing.T) {
	c := newConfirmer(t, small)
	require.NoError(t, c.SetTimeouts(dpr.Timeouts{Closed: time.Second}))
	c.send(tcp(syn, 0, 0), tcp(rst, 1, 0), tcpFrom(client6, syn, 0, 0))
	c.pass(time.Second)
	require.Equal(t, client6, c.only().Client, "a timeout may be shorter than a round")
	c.roundsAsked(59, time.Second, tracking.Opening)
	require.Zero(t, c.flows(), "other timeouts have their defaults")
}

func TestDataCountsAsConfirmationOnlyAtTheEndOfARound(t *testing.T) {
	c := newConfirmer(t, small)
	c.connect()
	c.roundsAsked(30, time.Second, tracking.Unknown)
	c.send(tcp(ack, 1, 10))
	require.Equal(t, dpr.Unconfirmed, c.only().State)
	c.pass(time.Second)
	require.Equal(t, dpr.Established, c.only().State)
	require.Zero(t, c.only().Idle)
}

func TestHalfClosedFlowIsAskedAboutOncePerTimeout(t *testing.T) {
	c := newConfirmer(t, small)
	c.send(tcp(syn, 0, 0), tcp(finAck, 1, 0))
	require.Equal(t, []int{1, 2, 4, 8, 16, 32, 48}, c.roundsAsked(48, 15*time.Second, tracking.Open))
}

func TestAnswersEndNoFlowFromWhenTheServiceWasUDP(t *testing.T) {
	b := newBench(t, small)
	require.True(t, b.AddFlow(&enginectl.Flow{Proto: dpr.UDP, FlowKey: dpr.FlowKey{Client: client, Frontend: dns}, Peer: b.PeerID("h2"), State: dpr.UDPFlow}, b.now))
	require.NoError(t, b.SetServices([]dpr.Service{service("dns", dns.Port(), dns.Addr())}))
	b.SetSocketState(&enginectl.Query{Peer: b.PeerID("h2"), FlowKey: dpr.FlowKey{Client: client, Frontend: dns}}, tracking.Gone, b.now)
	require.Equal(t, dpr.UDPFlow, b.only().State)
}

func TestResetFlowIsAskedAboutBeforeItExpires(t *testing.T) {
	c := newConfirmer(t, small)
	c.send(tcp(syn, 0, 0), tcp(rst, 1, 0))
	require.Equal(t, []int{5}, c.roundsAsked(10, time.Second, tracking.Unknown))
}
