package dpr_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/lb/policies"
)

// An engine without any device: packets go in and verdicts come out, while services and
// peers come and go.
func ExampleEngine() {
	here := netip.MustParseAddr("192.0.2.1")
	www := dpr.Service{Name: "www", Port: 80, Addrs: []netip.Addr{here}, Policy: policies.PowerOfD{}}
	engine, err := dpr.New(dpr.Config{Services: []dpr.Service{www}})
	if err != nil {
		panic(err)
	}
	defer engine.Close()

	// judge gives the engine a packet from one of the client's ports to one of ours.
	judge := func(clientPort, port uint16, flags dprtest.Flags) {
		client := netip.AddrPortFrom(netip.MustParseAddr("198.51.100.7"), clientPort)
		pkts := dpr.NewPackets(1, dpr.MaxPacket)
		data := dprtest.TCP(client, netip.AddrPortFrom(here, port), dprtest.Options{Flags: flags})
		pkts[0].Len = copy(pkts[0].Buf[pkts[0].Off:], data)
		engine.Process(pkts, time.Now())
		fmt.Println(clientPort, "to", port, "-", pkts[0].Verdict)
	}
	judge(1001, 80, dprtest.SYN) // no snapshot, no peers: served here
	judge(1002, 25, dprtest.SYN) // not a service, so the kernel handles it

	// An idle peer joins.
	live := engine.Live("idle", "www")
	snapshot := &lb.Snapshot{Hosts: []lb.Host{
		{ID: "idle", Weight: 100, Live: live, LiveAtReport: live.Load()},
		{ID: "self", Weight: 100, Conns: 30, Flags: lb.Local},
	}}
	if err := engine.Update("www", snapshot, time.Now()); err != nil {
		panic(err)
	}
	judge(1003, 80, dprtest.SYN)
	judge(1003, 80, dprtest.ACK)
	judge(1001, 80, dprtest.ACK) // a flow stays on its first host

	// A second service is added; it has no snapshot yet.
	smtp := dpr.Service{Name: "smtp", Port: 25, Addrs: []netip.Addr{here}}
	if err := engine.SetServices([]dpr.Service{www, smtp}); err != nil {
		panic(err)
	}
	judge(1004, 25, dprtest.SYN)

	// The peer leaves. The connections that it served are lost, and their clients get a
	// reset.
	if err := engine.Update("www", &lb.Snapshot{}, time.Now()); err != nil {
		panic(err)
	}
	judge(1003, 80, dprtest.ACK)
	judge(1005, 80, dprtest.SYN)
	// Output:
	// 1001 to 80 - stack
	// 1002 to 25 - stack
	// 1003 to 80 - peer
	// 1003 to 80 - peer
	// 1001 to 80 - stack
	// 1004 to 25 - stack
	// 1003 to 80 - network
	// 1005 to 80 - stack
}

// A router can join any two things that carry packets. Here they are pipes. The example
// holds the client's end of one and the peer's end of the other.
func ExampleRouter() {
	here := netip.MustParseAddrPort("192.0.2.1:80")
	engine, err := dpr.New(dpr.Config{
		Services: []dpr.Service{{Name: "www", Port: 80, Addrs: []netip.Addr{here.Addr()}, Policy: policies.PowerOfD{}}},
		Mode:     dpr.Tunnel,
	})
	if err != nil {
		panic(err)
	}
	defer engine.Close()
	hosts := []lb.Host{{ID: "peer", Weight: 1}, {ID: "self", Flags: lb.Local | lb.Draining}}
	if err := engine.Update("www", &lb.Snapshot{Hosts: hosts}, time.Now()); err != nil {
		panic(err)
	}

	client, device := net.Pipe()
	peer, uplink := net.Pipe()
	router := &dpr.Router{
		Engine:  engine,
		Stack:   dpr.FromReadWriter(device),
		Network: dpr.FromReadWriter(device),
		Tunnel:  dpr.FromReadWriter(uplink),
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- router.Run(ctx) }()

	syn := dprtest.TCP(netip.MustParseAddrPort("198.51.100.7:1001"), here, dprtest.Options{Flags: dprtest.SYN})
	if _, err := client.Write(syn); err != nil {
		panic(err)
	}
	packet := make([]byte, dpr.MaxPacket)
	n, err := peer.Read(packet)
	fmt.Println("the peer got:", dprtest.Describe(packet[:n]), err)
	cancel()
	fmt.Println("the router ended:", <-done)
	// Output:
	// the peer got: 198.51.100.7 > 192.0.2.1 ttl 63 id 0x0, TCP 1001 > 80 S seq 0 ack 0 win 65535 payload 0, 40 bytes <nil>
	// the router ended: <nil>
}
