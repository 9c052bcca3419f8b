package node

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// dialledSockets is a host with a connection for each of some addresses. The client's port is the address's index.
type dialledSockets struct {
	datapathtest.Idle
	dialled, aborted []netip.Addr
}

func (d *dialledSockets) OuterTuple(inner dpr.FlowKey) dpr.FlowKey {
	return dpr.FlowKey{Client: inner.Client, Frontend: netip.AddrPortFrom(d.dialled[inner.Client.Port()], 80)}
}

func (d *dialledSockets) Abort(frontends []netip.Addr) (int, error) {
	for i, a := range d.dialled {
		inner := dpr.FlowKey{Client: netip.AddrPortFrom(ips("2001:db8:1::1")[0], uint16(i)), Frontend: netip.AddrPortFrom(d.dialled[0], 80)}
		if datapath.SelectAborted(frontends, d.OuterTuple)(inner) {
			d.aborted = append(d.aborted, a)
		}
	}
	return len(d.aborted), nil
}

// A peer that stops resets no connections at the addresses that it shares with other hosts.
func TestStoppingPeerSparesSharedAddresses(t *testing.T) {
	own, ofB, ofC := "2001:db8::1", "2001:db8::2", "2001:db8::3"
	for name, tt := range map[string]struct {
		claimed []netip.Addr
		want    []netip.Addr
	}{
		"its own address":       {ips(ofB), ips(ofB)},
		"only shared addresses": {ips(own, ofC), nil},
		"shared addresses":      {ips(own, ofB, ofC), ips(ofB)},
	} {
		n, sockets := new(stub).node(t), &dialledSockets{dialled: ips(own, ofB, ofC)}
		n.parts.useSystem(sockets)
		b, c := reports.Member{ID: "b", Frontends: tt.claimed}, reports.Member{ID: "c", Frontends: ips(ofC)}
		n.wiring.peers = map[string]reports.Member{"b": b, "c": c}
		n.publish(func(v *view) { v.cluster = &cluster.Output{Peers: []cluster.Peer{{Member: &b}, {Member: &c}}} })
		_, err := n.serveEnd(t.Context(), "b", struct{}{})
		require.NoError(t, err)
		require.Equal(t, tt.want, sockets.aborted, name)
	}
}
