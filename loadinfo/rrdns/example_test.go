package rrdns_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

// Clients that look up the cluster's name find the hosts that are up.
func Example() {
	// No host reports twice in this example, so the table expects reports only once an
	// hour.
	table := reports.NewTable(reports.TableConfig{Period: time.Hour, HoldDown: reports.NoHoldDown})
	err := table.SetSelf(reports.Self{ID: "web-1", Frontends: []netip.Addr{netip.MustParseAddr("192.0.2.1")}})
	if err != nil {
		panic(err)
	}
	for i, state := range []reports.State{reports.Up, reports.Draining} { // normally a Transport receives these
		err := table.Receive(reports.Report{
			ID: fmt.Sprint("web-", i+2), Seq: 1, Weight: 100, State: state,
			Frontends: []netip.Addr{netip.AddrFrom4([4]byte{192, 0, 2, byte(i + 2)})},
		}, time.Now())
		if err != nil {
			panic(err)
		}
	}

	s, err := rrdns.New(rrdns.Config{Table: table, Name: "www.example.org"})
	if err != nil {
		panic(err)
	}
	conn, listener, err := rrdns.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	if err != nil {
		panic(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx, conn, listener) }()

	client := net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, listener.Addr().String())
	}}
	addrs, err := client.LookupHost(context.Background(), "www.example.org.")
	if err != nil {
		panic(err)
	}
	for _, a := range addrs {
		fmt.Println(a)
	}
	cancel()
	if err := <-done; err != nil {
		panic(err)
	}
	// Unordered output:
	// 192.0.2.1
	// 192.0.2.2
}
