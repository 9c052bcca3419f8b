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
	"time"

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
	ln, err := n.Listen("web")
	if err != nil {
		log.Fatal(err)
	}
	go http.Serve(ln, http.NotFoundHandler())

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

// A server with two services. It has inherited the socket of one, from systemd or from the process that it replaces.
func ExampleNode_Adopt() {
	m, err := node.Start(node.Config{
		Addr:     netip.MustParseAddr("10.0.0.1"),
		Services: []node.Service{{Name: "http", Port: 80}, {Name: "https", Port: 443}},
		Peers:    []string{"10.0.0.2:6082"},
		Keys:     []string{os.Getenv("CLUSTER_KEY")},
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
		log.Println("no peer yet:", err)
	}
}
