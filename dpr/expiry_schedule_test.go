package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/dpr/flowstate"
)

// roundsQueried lets n rounds pass, with the client's packets before each. It returns the rounds that brought a query,
// and responds to each with the socket state.
func (b *fixture) roundsQueried(n int, round time.Duration, socket control.SocketState, pkts ...[]byte) (rounds []int) {
	for i := range n {
		b.send(pkts...)
		b.advance(round)
		for _, q := range b.Control().Queries.Take() {
			rounds = append(rounds, i+1)
			b.Control().Queries.Resolve(q, socket, b.now)
		}
	}
	return rounds
}

func TestNewFlowsAreQueriedEveryFewSeconds(t *testing.T) {
	for name, pkts := range map[string][][]byte{"silent": nil, "busy": {tcp(ack, 1, 0)}} {
		c := newQueryFixture(t, small)
		c.connect()
		require.Equal(t, []int{1, 2, 4, 8, 12, 16}, c.roundsQueried(16, time.Second, control.SocketOpening, pkts...), name)
	}
}

func TestQueriesAboutIdleFlowsBackOff(t *testing.T) {
	c := newQueryFixture(t, small)
	c.connect()
	c.roundsQueried(1, time.Second, control.SocketOpen)
	require.Equal(t, []int{1, 2, 4, 8, 16, 32, 64, 128, 256, 384, 512}, c.roundsQueried(600, 15*time.Second, control.SocketOpen))
	require.Equal(t, 600*15*time.Second, c.onlyFlow().Idle)
}

func TestFlowReportedGoneIsQueriedOnlyIfItComesBack(t *testing.T) {
	for name, pkts := range map[string][][]byte{"silence": nil, "SYN": {tcp(syn, 0, 0)}, "ACK": {tcp(ack, 1, 0)}} {
		c := newQueryFixture(t, small)
		c.connect()
		c.roundsQueried(1, time.Second, control.SocketGone)
		c.send(pkts...)
		require.Len(t, c.roundsQueried(9, time.Second, control.SocketOpen), len(pkts), name)
	}
}

func TestPeerThatCannotTellCountsAsSilent(t *testing.T) {
	c := newQueryFixture(t, small)
	c.connect()
	c.roundsQueried(30, time.Second, control.SocketUnknown)
	require.Equal(t, flowstate.Unconfirmed, c.onlyFlow().State, "an idle flow may still be evicted")
	c.roundsQueried(30, time.Second, control.SocketUnknown)
	require.Equal(t, flowstate.Established, c.onlyFlow().State)
}

func TestNewTimeoutsApplyWithQueries(t *testing.T) {
	c := newQueryFixture(t, small)
	require.NoError(t, c.SetTimeouts(dpr.Timeouts{Closed: time.Second}))
	c.send(tcp(syn, 0, 0), tcp(rst, 1, 0), tcpFrom(client6, syn, 0, 0))
	c.advance(time.Second)
	require.Equal(t, client6, c.onlyFlow().Client, "a timeout may be shorter than a round")
	c.roundsQueried(59, time.Second, control.SocketOpening)
	require.Zero(t, c.countFlows(), "other timeouts have their defaults")
}

func TestDataCountsAsConfirmationOnlyAtTheEndOfARound(t *testing.T) {
	c := newQueryFixture(t, small)
	c.connect()
	c.roundsQueried(30, time.Second, control.SocketUnknown)
	c.send(tcp(ack, 1, 10))
	require.Equal(t, flowstate.Unconfirmed, c.onlyFlow().State)
	c.advance(time.Second)
	require.Equal(t, flowstate.Established, c.onlyFlow().State)
	require.Zero(t, c.onlyFlow().Idle)
}

func TestHalfClosedFlowIsQueriedOncePerTimeout(t *testing.T) {
	c := newQueryFixture(t, small)
	c.send(tcp(syn, 0, 0), tcp(finAck, 1, 0))
	require.Equal(t, []int{3, 6, 12, 24, 48, 96, 144}, c.roundsQueried(144, 5*time.Second, control.SocketOpen))
}

func TestResponsesEndNoFlowFromWhenTheServiceWasUDP(t *testing.T) {
	b := newFixture(t, small)
	require.True(t, b.Control().MergeFlow(dpr.Flow{Proto: dpr.UDP, Client: client, Frontend: dns, Peer: "h2", State: flowstate.UDPFlow}, control.LaterSync, b.now))
	require.NoError(t, b.SetServices([]dpr.Service{service("dns", dns.Port(), dns.Addr())}))
	b.Control().Queries.Resolve(control.FlowQuery{Peer: b.PeerID("h2"), Client: client, Frontend: dns}, control.SocketGone, b.now)
	require.Equal(t, flowstate.UDPFlow, b.onlyFlow().State)
}

func TestResetFlowIsQueriedBeforeItExpires(t *testing.T) {
	c := newQueryFixture(t, small)
	c.send(tcp(syn, 0, 0), tcp(rst, 1, 0))
	require.Equal(t, []int{5}, c.roundsQueried(10, time.Second, control.SocketUnknown))
}
