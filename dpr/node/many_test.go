package node

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/datapath/datapathtest"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/probe"
	"github.com/carom-dpr/carom/internal/reports"
)

// Periodic work is linear in the number of peers, however many an attacker invents. This test takes a
// second; with quadratic code it took five minutes.
func TestManyPeers(t *testing.T) {
	skip.Long(t, "only thousands of peers show the cost")
	const hosts, addrs, limit = 3000, 10, 30 * time.Second
	caller := netip.MustParseAddrPort("192.0.2.2:6080")
	n, err := newRouter(Config{
		ID: "a", Addr: netip.MustParseAddr("198.18.0.1"), Services: []Service{{Name: "web", Port: 80}},
		Peers: []string{caller.String()}, Keys: smallConfig().Keys, Logger: slog.New(slog.DiscardHandler),
	}, Parts{
		system: systemOf(datapathtest.Idle{}), Device: struct{ dpr.Device }{}, Replies: struct{ dpr.Device }{}, Tunnel: stubTunnel{}, Reports: new(net.UDPConn),
		Listener: new(net.TCPListener), Dial: func(context.Context, netip.AddrPort) (net.Conn, error) { return nil, net.ErrClosed },
	})
	require.NoError(t, err)
	n.prober = probe.New(probe.Config{Offloads: true, Completed: n.engine.Control().CompletedHandshakes})
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	next := netip.MustParseAddr("10.0.0.0")
	for seq := range uint64(3) {
		for i := range hosts {
			r := reports.Report{ID: fmt.Sprint("x", i), Incarnation: 1, Seq: seq + 1}
			r.Node = netip.AddrPortFrom(netip.AddrFrom4([4]byte{11, 0, byte(i >> 8), byte(i)}), caller.Port())
			for range addrs {
				next = next.Next()
				r.Frontends = append(r.Frontends, next)
			}
			r.Services = []reports.ServiceReport{{ID: reports.HashService("web"), Healthy: true, Weight: 1, Frontends: r.Frontends}}
			require.NoError(t, n.table.ReceiveVerified(r, time.Now()))
		}
		for name, work := range map[string]func(){
			"round":  n.Refresh,
			"status": func() { n.Status() },
			"records": func() {
				records := n.view.Load().cluster.Records(time.Now())
				n.step([]cluster.Event{{Request: cluster.Request{Kind: cluster.PeerRecords}, Records: records}})
			},
			"members": func() {
				for i := range hosts {
					n.table.Member(fmt.Sprint("x", i), time.Now())
				}
			},
		} {
			work()
			require.NoError(t, ctx.Err(), name)
		}
	}
	require.NoError(t, n.engine.Close())
}
