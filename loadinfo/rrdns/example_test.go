package rrdns_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"

	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/rrdns"
)

// Clients that look up the cluster's name find the hosts that are up.
func Example() {
	cluster, err := loadinfo.Join(loadinfo.Config{
		Addr:     netip.MustParseAddr("127.0.0.1"),
		Port:     26282,
		Peers:    []string{"127.0.0.1"}, // this host is alone; peers would be listed in the same way
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []loadinfo.Service{{Name: "web", Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")}}},
		Live:     func(host, service string) lb.Gauge { return lb.Gauge{} },
	})
	if err != nil {
		panic(err)
	}
	defer cluster.Close()

	s, err := rrdns.New(rrdns.Config{Table: cluster.Table(), Name: "www.example.org"})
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
