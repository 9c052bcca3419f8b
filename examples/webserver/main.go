// Command webserver is a web server that balances its load with its peers on other hosts.
// Clients may dial any of them. The one that is dialled redirects the connection to a peer that
// has clearly fewer. Run this on each host, as root, with the same key (openssl rand -hex 32):
//
//	CAROM_KEY=... webserver -addr 10.0.0.1 -peer 10.0.0.2 -peer 10.0.0.3
//
// When you stop it, it drains: new connections go to the peers, and it waits until its own
// have ended, but at most half a minute.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net/http"
	"net/netip"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr/node"
)

func main() {
	cfg := node.Config{
		Services: []node.Service{{Name: "web", Port: 80}},
		Keys:     []string{os.Getenv("CAROM_KEY")},
	}
	flag.TextVar(&cfg.Addr, "addr", netip.Addr{}, "this host's address, for clients and peers")
	flag.Func("peer", "a peer's address, once for each", func(s string) error {
		cfg.Peers = append(cfg.Peers, s)
		return nil
	})
	flag.Parse()

	n, err := node.Start(cfg)
	if err != nil {
		log.Fatal(err)
	}
	ln, err := n.Listen("web") // instead of net.Listen("tcp", ":80")
	if err != nil {
		log.Fatal(err)
	}
	defer n.Close()
	server := &http.Server{Handler: http.HandlerFunc(hello)}
	go server.Serve(ln)

	signals, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	<-signals.Done()
	stop() // a second signal ends the program at once
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	server.SetKeepAlivesEnabled(false)
	n.Shutdown(ctx) // new connections go to the peers; open ones may finish
}

func hello(w http.ResponseWriter, r *http.Request) {
	name, _ := os.Hostname()
	fmt.Fprintf(w, "%s asked %s, %s answers\n", r.RemoteAddr, r.Host, name)
}
