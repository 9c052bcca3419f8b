package dpr_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// A goroutine may have loaded its view of the peers before another one assigns a flow to a
// new peer.
func TestFlowYoungerThanTheBatch(t *testing.T) {
	b := newFixture(t, dpr.Config{})
	require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}}))
	late := b.BeginProcess(b.now)
	require.NoError(t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}, {Name: "h3"}}))
	b.choose("h3")
	b.requireForward(b.fromNetwork(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN, Seq: 1})), "h3")
	pkts := []dpr.Packet{packet(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.ACK, Seq: 2}))}
	late(pkts)
	b.requireForward(pkts[0], "h3")
}

// beginBatchBeforeH2 begins a batch whose view lacks the peer h2, and returns what processes its packets.
func (b *fixture) beginBatchBeforeH2() func([]dpr.Packet) {
	require.NoError(b.t, b.Control().SetPeers(nil))
	late := b.BeginProcess(b.now)
	require.NoError(b.t, b.Control().SetPeers([]dpr.Peer{{Name: "h2"}}))
	return late
}

// The SYN is served here, so the rest of its connection must not go to the new peer.
func TestChosenPeerYoungerThanTheBatch(t *testing.T) {
	b := newFixture(t, small)
	late := b.beginBatchBeforeH2()
	pkts := []dpr.Packet{packet(tcp(syn, 0, 0))}
	late(pkts)
	require.Equal(t, dpr.ToStack, pkts[0].Verdict)
	require.Equal(t, dpr.ToStack, b.fromNetwork(tcp(ack, 1, 0)).Verdict)
}

func TestResetFromAPeerYoungerThanTheBatchLeavesNoCount(t *testing.T) {
	b := newFixture(t, small)
	late := b.beginBatchBeforeH2()
	b.connect()
	reset := packet(dprtest.TCP(vip, client, dprtest.Options{Flags: rst}))
	reset.From = b.PeerID("h2")
	late([]dpr.Packet{reset})
	b.advance(time.Minute)
	require.Zero(t, b.Control().Load.Open("h2", "web"))
}

func TestDatagramYoungerThanTheBatch(t *testing.T) {
	b := newFixture(t, small)
	late := b.beginBatchBeforeH2()
	first, second := twoFragments(client, dns, 1)
	b.send(first)
	pkts := []dpr.Packet{packet(second)}
	late(pkts)
	b.requireForward(pkts[0], "h2")
}
