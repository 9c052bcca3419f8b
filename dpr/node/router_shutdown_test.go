package node

import (
	"io"
	"log/slog"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/flow/flowstate"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// dialledSockets is a host with a busy connection for each of some addresses. The client's port is the address's index.
type dialledSockets struct {
	datapathtest.Idle
	dialled, aborted []netip.Addr
}

func (d *dialledSockets) OuterTuple(inner dpr.FlowKey) dpr.FlowKey {
	return dpr.FlowKey{Client: inner.Client, Frontend: netip.AddrPortFrom(d.dialled[inner.Client.Port()], 80)}
}

func (d *dialledSockets) Abort(frontends []netip.Addr, spare datapath.Spare) (int, error) {
	for i, a := range d.dialled {
		inner := dpr.FlowKey{Client: netip.AddrPortFrom(ips("2001:db8:1::1")[0], uint16(i)), Frontend: netip.AddrPortFrom(d.dialled[0], 80)}
		if datapath.SelectAborted(frontends, spare, d.OuterTuple)(inner, flowstate.Traffic{}) {
			d.aborted = append(d.aborted, a)
		}
	}
	return len(d.aborted), nil
}

// A peer that stops ends no connections at the addresses that it shares with other hosts.
func TestStoppingPeerSparesSharedAddresses(t *testing.T) {
	own, ofB, ofC := "2001:db8::1", "2001:db8::2", "2001:db8::3"
	for name, tt := range map[string]struct {
		spare   datapath.Spare
		claimed []netip.Addr
		want    []netip.Addr
	}{
		"its own address":  {datapath.SpareNone, ips(ofB), ips(ofB)},
		"only idle ones":   {new(serverSet).endIdleOrSpare(), ips(ofB), nil},
		"shared addresses": {datapath.SpareNone, ips(own, ofB, ofC), ips(ofB)},
	} {
		n, sockets := new(stub).node(t), &dialledSockets{dialled: ips(own, ofB, ofC)}
		n.parts.useSystem(sockets)
		b, c := reports.Member{ID: "b", Frontends: tt.claimed}, reports.Member{ID: "c", Frontends: ips(ofC)}
		n.wiring.peers = map[string]reports.Member{"b": b, "c": c}
		n.publish(func(v *view) { v.cluster = &cluster.Output{Peers: []cluster.Peer{{Member: &b}, {Member: &c}}} })
		require.NoError(t, n.endFlowsOf("b", tt.spare))
		require.Equal(t, tt.want, sockets.aborted, name)
	}
}

// A server that fails at once, as for lack of a certificate, must not be started again for ever.
func TestServeFailsWithItsServer(t *testing.T) {
	n := &Node{sockets: newSocketSet()}
	n.cfg.Store(&Config{Logger: slog.New(slog.DiscardHandler)})
	require.ErrorContains(t, n.Serve(nil, nil), "nil")
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	client, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	defer client.Close()
	require.ErrorContains(t, n.Serve(ln, func(net.Listener) {}), "let it run until Accept fails")
	require.NoError(t, client.SetDeadline(time.Now().Add(time.Minute)))
	_, err = client.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
	require.ErrorIs(t, ln.Close(), net.ErrClosed)
	require.NoError(t, n.Serve(ln, func(net.Listener) {}), "a closed listener is no error")
}
