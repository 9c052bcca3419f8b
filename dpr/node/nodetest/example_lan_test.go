package nodetest_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node/nodetest"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
	"github.com/carom-dpr/carom/loadinfo/gossip"
)

// Two bare engines learn each other's load by gossip, and one redirects a TCP connection to the other. The parts are
// those of examples/router, but the devices are in memory, so this needs no root. Only gossip uses real sockets, on
// 127.0.0.1.
func ExampleLAN() {
	lan := nodetest.NewLAN()
	defer lan.Close()
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithTimeout(context.Background(), time.Minute) // The limit only ends a test that hangs.
	defer stop()

	key := make([]byte, 32) // It keeps tests that run at once out of each other's clusters.
	rand.Read(key)
	var seeds []string
	for id, addr := range map[string]string{"a": "192.0.2.1", "b": "192.0.2.2"} {
		addrs := []netip.Addr{netip.MustParseAddr(addr)}
		host := must(lan.AddHost(addrs[0]))
		go greet(must(host.Listen(80)), id)

		services := []dpr.Service{{Name: "web", Port: 80, Addrs: addrs, Policy: policies.LeastConnections{}}}
		engine := must(dpr.New(dpr.Config{Services: services, MaxFlows: 4096}))
		stack, network := host.Devices(services) // on Linux: capture.Open and raw.Open
		cluster, seed := joinAtFreePort(loadinfo.Config{
			ID: id, Addr: netip.MustParseAddr("127.0.0.1"), Keys: []string{hex.EncodeToString(key)},
			Services: []loadinfo.Service{{Name: "web", Addrs: addrs}}, Live: engine.Live,
			Peers: seeds, Transport: gossip.New(gossip.Config{}), Period: 100 * time.Millisecond,
		})
		seeds = append(seeds, seed)

		running.Go(func() {
			defer engine.Close()
			defer cluster.Close()
			router := dpr.Router{Engine: engine, Stack: stack, Network: network}
			var routing sync.WaitGroup
			routing.Go(func() { check(router.Run(ctx)) })
			for hosts := range cluster.Watch(ctx, "web") {
				check(engine.Update("web", hosts, time.Now()))
			}
			routing.Wait()
		})
	}

	// Host a keeps its clients while it is idle, has not heard of b, or finds b's reports late, as on a busy machine. So
	// the connections stay open, as load, and the client dials until b answers.
	client := must(lan.AddHost(netip.MustParseAddr("198.51.100.7")))
	for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		conn, err := client.Dial(ctx, "tcp", "192.0.2.1:80")
		if err != nil {
			continue
		}
		defer conn.Close()
		conn.SetReadDeadline(time.Now().Add(5 * time.Second))
		if greeting, _ := bufio.NewReader(conn).ReadString('\n'); strings.HasPrefix(greeting, "b ") {
			fmt.Print("the client has dialled a at ", conn.RemoteAddr(), "\n", greeting)
			break
		}
	}
	// Output:
	// the client has dialled a at 192.0.2.1:80
	// b at 192.0.2.2:80 greets 198.51.100.7
}

// greet is the server. It leaves each connection open until the listener is closed.
func greet(listener net.Listener, id string) {
	for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
		defer conn.Close()
		fmt.Fprintln(conn, id, "at", conn.LocalAddr(), "greets", conn.RemoteAddr().(*net.TCPAddr).IP)
	}
}

// joinAtFreePort also returns the address at which peers reach the host's gossip. A host takes two ports.
func joinAtFreePort(cfg loadinfo.Config) (*loadinfo.Cluster, string) {
	for cfg.Port = 26200; ; cfg.Port += 2 {
		if cluster, err := loadinfo.Join(cfg); !errors.Is(err, syscall.EADDRINUSE) {
			return must(cluster, err), netip.AddrPortFrom(cfg.Addr, cfg.Port).String()
		}
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
