// Command webserver is a web server that balances its load with its peers on other hosts.
// Clients may dial any of them. The one that is dialled redirects the connection to a peer that
// has clearly fewer. Run this on each host of one IPv4 network, as root, with the same key
// (openssl rand -hex 32):
//
//	CAROM_KEY=... webserver
//
// When you stop it, it drains: new connections go to the peers, and it waits until its own
// have ended, but at most half a minute.
package main

import (
	"context"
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
	key := os.Getenv("CAROM_KEY")
	if len(key) < 16 {
		log.Fatal("CAROM_KEY is missing or too short: give all hosts the same result of: openssl rand -hex 32")
	}
	n, err := node.Start(node.Config{Keys: []string{key}, Services: []node.Service{{Name: "web", Port: 80}}})
	if err != nil {
		log.Fatal(err)
	}
	ln, err := n.Listen("web") // instead of net.Listen("tcp", ":80")
	if err != nil {
		n.Close()
		log.Fatal(err)
	}
	name, _ := os.Hostname()
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s asked %s, %s answers\n", r.RemoteAddr, r.Host, name)
	})
	go http.Serve(ln, n.Wrap(handler)) // asks clients to reconnect before a host stops

	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt, syscall.SIGTERM)
	<-stop
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	n.Shutdown(ctx) // new connections go to the peers; open ones may finish
}
