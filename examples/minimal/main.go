// Command minimal is a whole cluster host: a web server, and a router in user space on a TUN of
// songgao/water. It needs CAP_NET_ADMIN, CAP_NET_RAW and the right to use port 80, and no set-up.
// It ends only when killed, and leaves its rules for the next start; "carom remove" removes them.
// Give each host the same key (openssl rand -hex 32), its own address, and some of the others:
//
//	CAROM_KEY=... minimal 10.0.0.1 10.0.0.2 10.0.0.3
package main

import (
	"fmt"
	"log"
	"net/http"
	"net/netip"
	"os"

	"github.com/songgao/water"

	"github.com/carom-dpr/carom/dpr/node"
	"github.com/carom-dpr/carom/lb/policies"
	"github.com/carom-dpr/carom/loadinfo/gossip"
)

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: CAROM_KEY=secret minimal address [seed ...]")
	}
	addr, err := netip.ParseAddr(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	tun, err := water.New(water.Config{DeviceType: water.TUN})
	if err != nil {
		log.Fatal("cannot make a TUN: ", err)
	}
	n, err := node.Start(node.Config{
		ID:        addr.String(),
		Addr:      addr,
		TUN:       tun,
		Peers:     os.Args[2:],
		Transport: gossip.New(gossip.Config{}),
		Keys:      []string{os.Getenv("CAROM_KEY")},
		Services:  []node.Service{{Name: "web", Port: 80, Policy: policies.LeastConnections{}}},
	})
	if err != nil {
		log.Fatal(err)
	}
	ln, err := n.Listen("web")
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s asked %s, %s answers\n", r.RemoteAddr, r.Host, addr)
	})))
}
