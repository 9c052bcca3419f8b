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
)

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
		log.Println("serving alone:", err)
	}
}
