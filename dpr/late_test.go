package dpr_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/dprtest"
)

// A goroutine may have loaded its view of the peers before another one binds a flow to a
// new peer.
func TestFlowYoungerThanTheBatch(t *testing.T) {
	b := newBench(t, dpr.Config{})
	require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2"}}))
	late := b.Late(b.now)
	require.NoError(t, b.SetPeers([]dpr.Peer{{Name: "h2"}, {Name: "h3"}}))
	b.choose("h3")
	b.requireForward(b.from(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.SYN, Seq: 1})), "h3")
	pkts := []dpr.Packet{packet(dprtest.TCP(client, vip, dprtest.Options{Flags: dprtest.ACK, Seq: 2}))}
	late(pkts)
	b.requireForward(pkts[0], "h3")
}
