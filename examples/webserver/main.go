// Command webserver is a web server that balances its load with its peers on other hosts.
// Clients may dial any of them. The one that is dialled redirects the connection to a peer that
// has clearly fewer. Run this on each host of one IPv4 network, as root, with the same key
// (openssl rand -hex 32):
//
//	CAROM_KEY=... webserver
//
// On SIGTERM or SIGINT it stops as any server of net/http does: it closes its listener, and gives
// its requests 15 s to finish. New connections go to the peers meanwhile.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt, syscall.SIGTERM)
	key := os.Getenv("CAROM_KEY")
	if len(key) < 16 {
		return errors.New("CAROM_KEY is missing or too short: give all hosts the same result of: openssl rand -hex 32")
	}

	n, err := node.Start(node.Config{Keys: []string{key}, Services: []node.Service{{Name: "web", Port: 80}}})
	if err != nil {
		return err
	}
	defer n.Close()

	// The server listens and stops as it would without carom.
	name, _ := os.Hostname()
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s asked %s, %s answers\n", r.RemoteAddr, r.Host, name)
	})
	server := &http.Server{Addr: ":80", Handler: handler}
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-stop:
	}
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	return server.Shutdown(ctx)
}
