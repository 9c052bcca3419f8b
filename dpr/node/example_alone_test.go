package node_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
)

// Shutdown closes the listener, and waits for the connections that it has accepted. The server must go on meanwhile.
func ExampleNode_Shutdown() {
	n, err := node.Start(node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "web"}},
		Addr:     netip.MustParseAddr("127.0.0.1"), // in a cluster, leave this out, and give a port
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		log.Fatal(err)
	}
	ln, err := n.Listen("web")
	if err != nil {
		log.Fatal(err)
	}
	client, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Fprintln(client, "request")
	conn, err := ln.Accept()
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		defer conn.Close()
		var request string
		fmt.Fscanln(conn, &request)
		ln.Accept() // this server is so slow that it responds only when Shutdown has closed the listener
		fmt.Fprint(conn, "the response to the ", request)
	}()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute) // a busy connection may never end
	defer cancel()
	fmt.Println("Shutdown:", n.Shutdown(ctx))
	response, _ := io.ReadAll(client)
	fmt.Println(string(response))
	// Output:
	// Shutdown: <nil>
	// the response to the request
}

// A UDP server. All datagrams from one address and port of a client reach the same host.
func ExampleNode_ListenPacket() {
	n, err := node.Start(node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "echo", Proto: dpr.UDP}},
		Addr:     netip.MustParseAddr("127.0.0.1"), // in a cluster, leave this out, and give a port
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	socket, err := n.ListenPacket("echo")
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		buffer := make([]byte, 1500)
		for {
			length, from, err := socket.ReadFrom(buffer)
			if err != nil {
				return // the node has closed the socket
			}
			socket.WriteTo(buffer[:length], from)
		}
	}()

	client, err := net.Dial("udp", socket.LocalAddr().String())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Fprint(client, "hello")
	reply := make([]byte, 1500)
	length, err := client.Read(reply)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(reply[:length]))
	// Output: hello
}

// A program adds a service while it runs. A change that needs a restart is refused, and names its field.
func ExampleNode_Reconfigure() {
	cfg := node.Config{
		Keys:     []string{"00112233445566778899aabbccddeeff"},
		Services: []node.Service{{Name: "web"}},
		Addr:     netip.MustParseAddr("127.0.0.1"), // in a cluster, leave this out, and give ports
		Logger:   slog.New(slog.DiscardHandler),
	}
	n, err := node.Start(cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()

	cfg.Services = append(cfg.Services, node.Service{Name: "mail"})
	if err := n.Reconfigure(cfg); err != nil {
		log.Fatal(err)
	}
	_, err = n.Listen("mail")
	fmt.Println("Listen:", err)

	cfg.Cluster = "another"
	if wrong, ok := errors.AsType[node.FieldError](n.Reconfigure(cfg)); ok {
		fmt.Println("refused:", wrong.Field())
	}
	// Output:
	// Listen: <nil>
	// refused: Cluster
}
