package gue_test

import (
	"fmt"
	"log"
	"net"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
)

// An uplink sends a client's packet through the tunnel. To need only one host, it is its own peer.
func Example() {
	conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		log.Fatal(err)
	}
	addr := netip.MustParseAddrPort(conn.LocalAddr().String())
	key := "00112233445566778899aabbccddeeff" // the same on all hosts; make your own with: openssl rand -hex 32
	uplink, err := gue.Open(gue.Config{Addr: addr, Conn: conn, Keys: []string{key}})
	if err != nil {
		log.Fatal(err)
	}
	defer uplink.Close()
	if err := uplink.SetPeers([]dpr.Peer{{ID: 7, Node: addr}}); err != nil {
		log.Fatal(err)
	}

	client, server := netip.MustParseAddrPort("203.0.113.7:40000"), netip.MustParseAddrPort("192.0.2.1:80")
	syn := dprtest.TCP(client, server, dprtest.Options{Flags: dprtest.SYN})
	out := dpr.NewPackets(1, dpr.MaxPacket)
	out[0].Len, out[0].Peer = copy(out[0].Buf[out[0].Off:], syn), 7
	if _, err := uplink.Write(out); err != nil {
		log.Fatal(err)
	}

	in := dpr.NewPackets(1, dpr.MaxPacket)
	if _, err := uplink.Read(in); err != nil {
		log.Fatal(err)
	}
	fmt.Println(in[0].Len, "bytes from peer", uint(in[0].Peer))
	// Output: 40 bytes from peer 7
}
