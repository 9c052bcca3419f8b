package nodetest_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/internal/lab/bubble"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// Full segments pass in both directions. A host without a router serves its own clients, and can start another.
func TestLAN(t *testing.T) {
	for name, prefix := range map[string]string{"IPv4": "192.0.2.", "IPv6": "2001:db8::"} {
		bubble.Run(t, name, func(t *testing.T) {
			lan := nodetest.NewLAN()
			defer func() { require.NoError(t, lan.Close()) }()
			addrs := []netip.Addr{netip.MustParseAddr(prefix + "1"), netip.MustParseAddr(prefix + "2")}
			hosts := []*nodetest.Host{must(lan.AddHost(addrs[0])), must(lan.AddHost(addrs[1]))}
			listeners := []net.Listener{must(hosts[0].Listen(80)), must(hosts[1].Listen(80))}
			client := must(lan.AddHost(netip.MustParseAddr(prefix + "9")))

			route := func(ctx context.Context, self int) {
				services := []dpr.Service{{Name: "web", Port: 80, Addrs: addrs[self : self+1], Policy: policies.LeastConnections{}}}
				engine := must(dpr.New(dpr.Config{Services: services, MaxFlows: 64}))
				defer engine.Close()
				snapshot := &lb.Snapshot{Hosts: []lb.Host{
					{ID: "busy", Weight: 100, Frontends: addrs[:1], Feed: lb.Feed{Reported: 30}},
					{ID: "idle", Weight: 100, Frontends: addrs[1:]},
				}}
				snapshot.Hosts[self].Flags = lb.Local
				check(engine.Update("web", snapshot, time.Now()))
				router := dpr.Router{Engine: engine}
				router.Stack, router.Network = hosts[self].Devices(services)
				check(router.Run(ctx))
			}
			requireServedBy := func(host int) {
				synctest.Wait()
				go func() {
					if conn, err := listeners[host].Accept(); err == nil {
						defer conn.Close()
						io.Copy(conn, conn)
					}
				}()
				conn, err := client.Dial(within(t, limit), "tcp", netip.AddrPortFrom(addrs[0], 80).String())
				require.NoError(t, err)
				defer conn.Close()
				require.NoError(t, conn.SetDeadline(time.Now().Add(limit)))
				sent := bytes.Repeat([]byte("carom"), 10_000)
				go conn.Write(sent)
				echoed, err := io.ReadAll(io.LimitReader(conn, int64(len(sent))))
				require.NoError(t, err)
				require.Equal(t, sent, echoed)
			}

			requireServedBy(0)
			ctx, stop := context.WithCancel(t.Context())
			go route(ctx, 0)
			go route(t.Context(), 1) // Close ends it.
			requireServedBy(1)
			stop()
			requireServedBy(0)
			go route(t.Context(), 0)
			requireServedBy(1)
		})
	}
}

func TestLANRefusesHosts(t *testing.T) {
	lan := nodetest.NewLAN()
	taken := netip.MustParseAddr("192.0.2.1")
	must(lan.AddHost(taken))
	for _, addr := range []netip.Addr{{}, taken, netip.AddrFrom16(taken.As16())} {
		_, err := lan.AddHost(addr)
		require.Error(t, err, addr)
	}
	require.NoError(t, lan.Close())
	require.NoError(t, lan.Close())
	_, err := lan.AddHost(taken.Next())
	require.ErrorIs(t, err, net.ErrClosed)
}
