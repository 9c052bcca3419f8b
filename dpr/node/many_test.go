// The race detector makes this work many times slower, and the work runs in one goroutine.

//go:build !race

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
	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/lab/skip"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// Thousands of peers, which an attacker may invent, do not stall a router. This test takes less than a second, and once
// took five minutes. Its limit only detects such a stall: BenchmarkManyPeers shows how the work grows.
func TestManyPeers(t *testing.T) {
	skip.Long(t, "only thousands of peers show the cost")
	const limit = 30 * time.Second
	report, jobs := withManyPeers(t, 3000)
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	for range 3 {
		report()
		for name, job := range jobs {
			job()
			require.NoError(t, ctx.Err(), name)
		}
	}
}

// A job that is linear in the number of peers takes about the same time per peer with few peers as with many.
func BenchmarkManyPeers(b *testing.B) {
	for _, peers := range []int{300, 3000} {
		for _, name := range []string{"round", "status", "records", "lookups"} {
			b.Run(fmt.Sprintf("%s/peers=%d", name, peers), func(b *testing.B) {
				report, jobs := withManyPeers(b, peers)
				report()
				jobs["round"]()
				for b.Loop() {
					b.StopTimer()
					report()
					b.StartTimer()
					jobs[name]()
				}
				b.ReportMetric(float64(b.Elapsed())/float64(b.N*peers), "ns/peer")
			})
		}
	}
}

// withManyPeers makes a router that is not started. The function report has each peer report ten new addresses, and
// jobs are the router's work that depends on the number of peers, by name.
func withManyPeers(t testing.TB, peers int) (report func(), jobs map[string]func()) {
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
	t.Cleanup(func() { require.NoError(t, n.engine.Close()) })
	next, seq := netip.MustParseAddr("12.0.0.0"), uint64(0)
	report = func() {
		seq++
		for i := range peers {
			r := reports.Report{ID: fmt.Sprint("x", i), Incarnation: 1, Seq: seq}
			r.Node = netip.AddrPortFrom(netip.AddrFrom4([4]byte{11, 0, byte(i >> 8), byte(i)}), caller.Port())
			for range 10 {
				next = next.Next()
				r.Frontends = append(r.Frontends, next)
			}
			r.Services = []reports.ServiceReport{{ID: reports.HashService("web"), Healthy: true, Weight: 1, Frontends: r.Frontends}}
			require.NoError(t, n.table.ReceiveVerified(r, time.Now()))
		}
	}
	return report, map[string]func(){
		"round":  n.Refresh,
		"status": func() { n.Status() },
		"records": func() {
			records := n.view.Load().cluster.Records(time.Now())
			n.step([]cluster.Event{{Request: cluster.Request{Kind: cluster.PeerRecords}, Records: records}})
		},
		"lookups": func() {
			for i := range peers {
				n.table.NodeAddr(fmt.Sprint("x", i))
			}
		},
	}
}
