package netstack_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/netip"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/lab/dprtest/netstack"
)

// Two hosts in memory talk TCP.
func Example() {
	ctx := context.Background()
	network := dprtest.NewNetwork(1)
	start := func(addr string) *netstack.Host {
		prefix := netip.MustParsePrefix(addr)
		wire, err := network.Join(dprtest.Link{}, prefix.Addr())
		if err != nil {
			log.Fatal(err)
		}
		host, err := netstack.New(netstack.Config{Addrs: []netip.Prefix{prefix}, Wire: wire})
		if err != nil {
			log.Fatal(err)
		}
		go host.Run(ctx)
		return host
	}
	server, client := start("10.0.0.1/24"), start("10.0.0.2/24")
	defer server.Close()
	defer client.Close()

	ln, err := server.Listen(80)
	if err != nil {
		log.Fatal(err)
	}
	defer ln.Close()
	go func() {
		if c, err := ln.Accept(); err == nil {
			fmt.Fprint(c, "hello from ", c.LocalAddr())
			c.Close()
		}
	}()
	c, err := client.DialContext(ctx, "tcp", "10.0.0.1:80")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	greeting, err := io.ReadAll(c)
	fmt.Println(string(greeting), err)
	// Output: hello from 10.0.0.1:80 <nil>
}
