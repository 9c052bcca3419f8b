// Command minimal redirects connections to another host through a TUN interface of
// songgao/water. From carom it uses only an engine, a device and an uplink. It reads no load,
// counts no sockets and does not configure the host, so you must do that by hand. It shows
// what package node does for you.
//
// You need three hosts on one network: a client, an entry host 10.0.0.1 through which clients
// reach the service's address, and a serving host 10.0.0.2 with this address and a web
// server. The entry host and the serving host run this program:
//
//	entry#   minimal -addr 10.0.0.1 -peer 10.0.0.2 -service 192.0.2.80
//	serving# minimal -addr 10.0.0.2 -peer 10.0.0.1 -service 192.0.2.80
//
// The entry host does not have the service's address, so it forwards packets for it. Route
// them into the TUN:
//
//	entry#   ip link set tun0 up
//	entry#   ip route add 192.0.2.80 dev tun0
//	entry#   sysctl -w net.ipv4.ip_forward=1
//
// The serving host has the address, on an interface that does not announce it. It must accept
// packets from the TUN, although the route to their senders does not lead there:
//
//	serving# ip address add 192.0.2.80 dev lo
//	serving# ip link set tun0 up
//	serving# ip address add 192.0.0.8 dev tun0
//	serving# sysctl -w net.ipv4.conf.tun0.rp_filter=2
//
// The client sends requests through the entry host. Answers come directly:
//
//	client#  ip route add 192.0.2.80 via 10.0.0.1
//	client#  curl http://192.0.2.80/
//
// Requests that are longer than the tunnel's MTU do not work, unless the server announces a
// smaller segment size (ip route ... advmss).
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/netip"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/songgao/water"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

func main() {
	var addr, peer, service netip.Addr
	flag.TextVar(&addr, "addr", netip.Addr{}, "this host's address")
	flag.TextVar(&peer, "peer", netip.Addr{}, "the other host's address")
	flag.TextVar(&service, "service", netip.Addr{}, "the address that clients dial")
	flag.Parse()
	if flag.NArg() > 0 || !addr.IsValid() || !peer.IsValid() || !service.IsValid() {
		fmt.Fprintln(os.Stderr, "minimal: give -addr, -peer and -service, and nothing else")
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, addr, peer, service); err != nil {
		log.Fatal(err)
	}
}

// run hands all connections from the TUN to the peer, and gives the kernel what the peer hands
// over, until ctx is done.
func run(ctx context.Context, addr, peer, service netip.Addr) error {
	peers := []dpr.Peer{{Name: "peer", Node: netip.AddrPortFrom(peer, gue.Port)}}
	engine, err := newEngine(service, peers)
	if err != nil {
		return err
	}
	defer engine.Close()
	tun, err := water.New(water.Config{DeviceType: water.TUN})
	if err != nil {
		return err
	}
	defer tun.Close()
	uplink, err := gue.Open(gue.Config{Addr: netip.AddrPortFrom(addr, gue.Port)})
	if err != nil {
		return err
	}
	defer uplink.Close()
	err = uplink.SetPeers(peers)
	if err != nil {
		return err
	}
	log.Println("interface", tun.Name())
	router := &dpr.Router{
		Engine:  engine,
		Devices: []dpr.Device{dpr.FromReadWriter(tun)},
		Uplinks: []dpr.Device{uplink},
	}
	return router.Run(ctx)
}

// newEngine returns an engine that hands all connections to the peer, since this host is
// draining.
func newEngine(service netip.Addr, peers []dpr.Peer) (*dpr.Engine, error) {
	engine, err := dpr.New(dpr.Config{
		Services: []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{service}}},
	})
	if err != nil {
		return nil, err
	}
	hosts := []lb.Host{{ID: "here", Flags: lb.Local | lb.Draining}, {ID: "peer", Weight: 1}}
	err = errors.Join(
		engine.SetPeers(peers),
		engine.SetSnapshot("web", policies.PowerOfD{}, &lb.Snapshot{Hosts: hosts}, time.Now()),
	)
	return engine, err
}
