package node

import (
	"encoding/json"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/flowstate"
	"github.com/carom-dpr/carom/internal/tracking"
)

// A peer's response counts only for the requested frontends.
func TestSyncInstallsOnlyRequestedFrontends(t *testing.T) {
	own, other := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	engine, err := dpr.New(dpr.Config{Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{own, other}}}})
	require.NoError(t, err)
	defer engine.Close()
	require.NoError(t, engine.SetPeers([]dpr.Peer{{Name: "b"}}))
	n := &router{engine: engine}
	client := netip.MustParseAddrPort("203.0.113.1:1")
	flow := func(a netip.Addr, port uint16, s flowstate.State) flowGroup {
		return flowGroup{flowGroupKey{dpr.TCP, netip.AddrPortFrom(a, port), s}, []netip.AddrPort{client}}
	}
	n.installFlows("b", []flowGroup{
		flow(other, 80, flowstate.Established), flow(own, 81, flowstate.Established), flow(own, 80, flowstate.Embryonic), flow(own, 80, 99),
		{flowGroupKey{Proto: dpr.TCP, State: flowstate.Established}, []netip.AddrPort{{}}},
	}, []netip.Addr{own})
	require.Empty(t, slices.Collect(engine.Control().DescribeFlows(time.Now())))
	n.installFlows("b", []flowGroup{flow(own, 80, flowstate.Established)}, []netip.Addr{own})
	flows := slices.Collect(engine.Control().DescribeFlows(time.Now()))
	require.Len(t, flows, 1)
	require.Equal(t, []any{client, netip.AddrPortFrom(own, 80), "b"}, []any{flows[0].Client, flows[0].Frontend, flows[0].Peer})
}

// queryCounter counts the connections that are queried.
type queryCounter struct {
	datapathtest.Idle
	flows int
}

func (l *queryCounter) SocketStates(flows []dpr.FlowKey, _ []tracking.SocketState) error {
	l.flows += len(flows)
	return nil
}

// A request cannot name more connections than an engine queries at once.
func TestFlowQueriesAreBounded(t *testing.T) {
	kernel := new(queryCounter)
	c := &flowQuerier{datapath: kernel}
	_, err := c.lookUpStates(make(flowKeys, maxQueryFlows+1))
	require.EqualError(t, err, "4097 connections: query 4096 at most")
	require.Zero(t, kernel.flows)
	states, err := c.lookUpStates(make(flowKeys, maxQueryFlows))
	require.NoError(t, err)
	require.Len(t, states, maxQueryFlows)
}

// crowdedDatapath is a kernel that serves a thousand connections of one client address.
type crowdedDatapath struct {
	datapathtest.Idle
	client netip.AddrPort
}

func (c crowdedDatapath) ServedFlows(_, _ []netip.Addr) ([]dpr.FlowRecord, error) {
	return slices.Repeat([]dpr.FlowRecord{{Proto: dpr.TCP, FlowKey: dpr.FlowKey{Client: c.client, Frontend: c.client}, State: flowstate.Established}}, 1000), nil
}

// A response may have 8 MiB. A longer one fails, and then none of its connections survive a takeover.
func TestManyFlowsFitIntoASyncResponse(t *testing.T) {
	for client, thousands := range map[string]int{"203.100.113.100:50000": 300, "[2001:1db8:1111:2222:3333:4444:5555:6666]:50000": 150} {
		list, err := (&router{host: Parts{system: systemOf(crowdedDatapath{client: netip.MustParseAddrPort(client)})}}).listServedFlows(t.Context(), []netip.Addr{netip.MustParseAddrPort(client).Addr()})
		require.NoError(t, err)
		require.Len(t, list[0].Clients, 1000)
		text, err := json.Marshal(list)
		require.NoError(t, err)
		require.Less(t, thousands*len(text), 8<<20)
	}
}
