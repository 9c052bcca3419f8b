package raw_test

import (
	"log"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/raw"
	"github.com/carom-dpr/carom/dpr/tun"
)

// This forwards every packet that is routed into a TUN to a server on the same Ethernet, unchanged. It needs
// CAP_NET_ADMIN and CAP_NET_RAW.
func Example() {
	in, err := tun.Open("")
	if err != nil {
		log.Fatal(err)
	}
	out, err := raw.Open()
	if err != nil {
		log.Fatal(err)
	}
	server := dpr.Peer{ID: 1, Addrs: []netip.Addr{netip.MustParseAddr("192.0.2.2")}}
	if err := out.SetPeers([]dpr.Peer{server}); err != nil {
		log.Fatal(err)
	}
	pkts := dpr.NewPackets(16, dpr.MaxPacket)
	for {
		n, err := in.Read(pkts)
		if err != nil {
			log.Fatal(err)
		}
		for i := range pkts[:n] {
			pkts[i].Verdict, pkts[i].Peer = dpr.ToPeer, server.ID
		}
		if _, err := out.Write(pkts[:n]); err != nil {
			log.Fatal(err)
		}
	}
}
