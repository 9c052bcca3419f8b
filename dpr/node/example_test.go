package node_test

import (
	"context"
	"log"
	"net"
	"net/http"
	"net/netip"
	"os"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo"
)

// A cluster host with two services. The servers may run in this process or in others. It needs
// Linux and the capabilities listed at Open.
func ExampleOpen() {
	ctx := context.Background()
	n, err := node.Open(node.Config{
		Addr: netip.MustParseAddr("10.0.0.1"),
		Services: []node.Service{
			{Name: "web", Port: 80},
			{Name: "game", Port: 7000, PortEnd: 7099, Policy: policies.PowerOfD{D: 3, Gain: 1}},
		},
		Peers: []netip.AddrPort{netip.MustParseAddrPort("10.0.0.255:6082")}, // a broadcast address
		Keys:  loadinfo.KeyFrom(os.Getenv("CLUSTER_KEY")),
		// This host replies only from peer addresses in these networks.
		AliasPrefixes: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")},
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// A web server that shares its connections with a server on another host, and shuts down without
// breaking any.
func ExampleListen() {
	ln, err := node.Listen(node.Config{
		Addr:     netip.MustParseAddr("10.0.0.1"),
		Services: []node.Service{{Name: "web", Port: 80}},
		Peers:    []netip.AddrPort{netip.MustParseAddrPort("10.0.0.2:6082")},
		Keys:     loadinfo.KeyFrom(os.Getenv("CLUSTER_KEY")),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer ln.Member().Close()
	server := &http.Server{}
	go server.Serve(ln)

	// To shut down:
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	server.SetKeepAlivesEnabled(false)
	ln.Member().Shutdown(ctx)
}

// A server with two services. It has inherited the socket of one, from systemd or from the process that it replaces.
func ExampleJoin() {
	m, err := node.Join(node.Config{
		Addr:     netip.MustParseAddr("10.0.0.1"),
		Services: []node.Service{{Name: "http", Port: 80}, {Name: "https", Port: 443}},
		Peers:    []netip.AddrPort{netip.MustParseAddrPort("10.0.0.2:6082")},
		Keys:     loadinfo.KeyFrom(os.Getenv("CLUSTER_KEY")),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer m.Close()
	plain, err := m.Listen("http")
	if err != nil {
		log.Fatal(err)
	}
	file := os.NewFile(3, "https")
	inherited, err := net.FileListener(file)
	if err != nil {
		log.Fatal(err)
	}
	file.Close()
	secure, err := m.Adopt("https", inherited)
	if err != nil {
		log.Fatal(err)
	}
	server := &http.Server{}
	go server.Serve(plain)
	go server.ServeTLS(secure, "cert.pem", "key.pem")

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := m.WaitReady(ctx); err != nil {
		log.Println("serving alone:", err)
	}
}
