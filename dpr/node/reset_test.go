package node

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/flowstate"
	"github.com/carom-dpr/carom/loadinfo"
)

// holdingDatapath is a kernel that has held one connection, and counts the packets for its client.
type holdingDatapath struct {
	datapathtest.Idle
	sent int
}

func (*holdingDatapath) TakeHeldFlows([]netip.Addr) []dpr.FlowKey {
	return []dpr.FlowKey{{Client: netip.MustParseAddrPort("203.0.113.1:1024"), Frontend: netip.AddrPortFrom(peerAddr, 80)}}
}

func (k *holdingDatapath) Write(pkts []dpr.Packet) (int, error) {
	k.sent += len(pkts)
	return len(pkts), nil
}

// A client that ignores the first two ACKs gets two more, after its rate limit has passed.
func TestACKsAreSolicitedTwice(t *testing.T) {
	k := new(holdingDatapath)
	p := ackSolicitor{replies: k}
	p.solicit(k.TakeHeldFlows(nil))
	var sent []int
	for _, after := range []time.Duration{time.Second / 2, time.Second, 2 * time.Second} {
		p.repeat(p.last.Add(after))
		sent = append(sent, k.sent)
	}
	require.Equal(t, []int{2, 4, 4}, sent)
}

// The clients of a dead host are found before the engine hears of the death. Afterwards, its sweep was
// sometimes faster, and they were never told.
func TestFlowsOfDeadPeers(t *testing.T) {
	web := netip.AddrPortFrom(peerAddr, 80)
	engine, err := dpr.New(dpr.Config{MaxFlows: 2 * maxSolicited, Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{peerAddr}}}})
	require.NoError(t, err)
	defer engine.Close()
	peers := []dpr.Peer{{Name: "gone"}, {Name: "dead"}, {Name: "well"}}
	require.NoError(t, engine.SetPeers(peers))
	var flows []dpr.FlowKey
	for i, p := range peers {
		client := netip.AddrPortFrom(netip.MustParseAddr("203.0.113.1"), uint16(1024+i))
		flows = append(flows, dpr.FlowKey{Client: client, Frontend: web})
		require.True(t, engine.Control().AddFlow(&dpr.FlowRecord{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: client, Frontend: web}, State: flowstate.Established, Peer: engine.Control().PeerID(p.Name)}, time.Now()))
	}
	enter := func(client netip.Addr, state flowstate.State) {
		engine.Control().AddFlow(&dpr.FlowRecord{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: netip.AddrPortFrom(client, 1), Frontend: web}, State: state, Peer: engine.Control().PeerID("gone")}, time.Now())
	}
	client := netip.MustParseAddr("198.18.0.0")
	enter(client, flowstate.Closed)
	n := &router{engine: engine, wiring: wiring{peers: map[string]loadinfo.Member{"gone": {}, "dead": {}, "well": {}}}}
	dead := map[string]bool{"dead": true}
	require.ElementsMatch(t, flows[:2], n.listFlowsOfDeadPeers(map[string]loadinfo.Member{"dead": {}, "well": {}}, dead))
	for range maxSolicited {
		client = client.Next()
		enter(client, flowstate.Established)
	}
	require.Equal(t, maxSolicited, len(n.listFlowsOfDeadPeers(nil, nil)))
	n.engine, n.wiring.dead = nil, dead
	require.Empty(t, n.listFlowsOfDeadPeers(n.wiring.peers, dead), "without a new death the flows are not read")
}

func TestRepeatsAreBoundedAndOnTime(t *testing.T) {
	p := ackSolicitor{replies: new(holdingDatapath), repeats: make(flowKeys, maxSolicited-1)}
	p.solicit(nil)
	require.Zero(t, p.last, "only new clients put off the repeat")
	p.solicit(slices.Repeat(new(holdingDatapath).TakeHeldFlows(nil), 2))
	require.Equal(t, maxSolicited, len(p.repeats))
}
