package node_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/signal"

	"github.com/carom-dpr/carom/dpr/node"
)

// A node on a loopback address, as in a test, serves alone. In a cluster, leave out Addr, and give a real port.
func ExampleStart() {
	n, err := node.Start(node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"}, // make your own: openssl rand -hex 32
		Services: []node.Service{{Name: "web", Port: 0}},
		Addr:     netip.MustParseAddr("127.0.0.1"),
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()

	// The server listens and stops as it would without a node.
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	server := &http.Server{Handler: http.NotFoundHandler()}
	defer server.Close()
	go server.Serve(ln)

	response, err := http.Get("http://" + ln.Addr().String())
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	fmt.Println(response.Status)
	fmt.Println(n.Status().Alone)
	// Output:
	// 404 Not Found
	// node: Addr 127.0.0.1 is a loopback address: give the unicast address at which peers reach this host
}

// A router for servers that are other programs. It is useless without its router, so it ends with that.
func ExampleNode_Wait() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	n, err := node.Start(node.Config{
		Keys:          []string{os.Getenv("CLUSTER_KEY")},
		Services:      []node.Service{{Name: "web", Port: 80}, {Name: "game", Port: 7000, MorePorts: []node.PortRange{{First: 7001, Last: 7099}}}},
		Peers:         []string{"www.example.org"},
		RequireRouter: true,
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := errors.Join(n.Wait(ctx), n.Close()); err != nil {
		log.Fatal(err)
	}
}
