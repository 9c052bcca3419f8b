package capture_test

import (
	"context"
	"log"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/capture"
	"github.com/carom-dpr/carom/dpr/raw"
	"github.com/carom-dpr/carom/dpr/tun"
)

// This passes a web server's packets through an engine. Until [dpr.Engine.Update] names peers, it serves all clients
// here.
func Example() {
	services := []dpr.Service{{Name: "web", Proto: dpr.TCP, Port: 80, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.1")}}}
	engine, err := dpr.New(dpr.Config{Services: services})
	if err != nil {
		log.Fatal(err)
	}
	network, err := raw.Open()
	if err != nil {
		log.Fatal(err)
	}
	device, err := tun.Open("")
	if err != nil {
		log.Fatal(err)
	}
	stack, err := capture.Open(capture.Config{TUN: device, Name: device.Name, Services: services})
	if err != nil {
		log.Fatal(err)
	}
	router := dpr.Router{Engine: engine, Stack: stack, Network: network}
	log.Print(router.Run(context.Background()))
}
