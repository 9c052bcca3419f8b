package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"

	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"
	"github.com/google/gopacket/pcapgo"
)

// runSample replays a capture that it makes.
func runSample(stdout, stderr io.Writer) int {
	const flags = "-service web=tcp:80@198.51.100.1 -peer h2@198.51.100.2 -policy rr"
	f, err := os.CreateTemp("", "sample*.pcap")
	if err == nil {
		defer os.Remove(f.Name())
		err = errors.Join(writeSample(f), f.Close())
	}
	if err != nil {
		fmt.Fprintln(stderr, "replay:", err)
		return 1
	}
	fmt.Fprintf(stdout, "Two clients dial a host that shares them with its peer h2. A third has dialled h2, which redirects it here:\n"+
		"its destination is rewritten, and so is the source of the reply. Each line says where the engine sends a packet.\n"+
		"For a capture of your own: replay %s FILE\n\n", flags)
	return run(append(strings.Fields(flags), f.Name()), stdout, stderr)
}

// writeSample writes a capture in which two clients open a connection, and close it. Then the peer redirects a third
// client here, and the server replies.
func writeSample(w io.Writer) error {
	capture := pcapgo.NewWriter(w)
	err := capture.WriteFileHeader(1500, layers.LinkTypeRaw)
	now := time.Now()
	write := func(from, to net.TCPAddr, tcp layers.TCP) {
		ip := &layers.IPv4{Version: 4, TTL: 64, Protocol: layers.IPProtocolTCP, SrcIP: from.IP, DstIP: to.IP}
		tcp.SrcPort, tcp.DstPort = layers.TCPPort(from.Port), layers.TCPPort(to.Port)
		buf := gopacket.NewSerializeBuffer()
		err = errors.Join(err, tcp.SetNetworkLayerForChecksum(ip),
			gopacket.SerializeLayers(buf, gopacket.SerializeOptions{FixLengths: true, ComputeChecksums: true}, ip, &tcp))
		packet := buf.Bytes()
		now = now.Add(time.Millisecond)
		info := gopacket.CaptureInfo{Timestamp: now, CaptureLength: len(packet), Length: len(packet)}
		err = errors.Join(err, capture.WritePacket(info, packet))
	}
	client := func(n byte) net.TCPAddr { return net.TCPAddr{IP: net.IP{203, 0, 113, n}, Port: 40000} }
	here := net.TCPAddr{IP: net.IP{198, 51, 100, 1}, Port: 80}
	peer := net.TCPAddr{IP: net.IP{198, 51, 100, 2}, Port: 80}
	for _, tcp := range []layers.TCP{{SYN: true}, {ACK: true, Seq: 1}, {ACK: true, FIN: true, Seq: 1}} {
		write(client(1), here, tcp)
		write(client(2), here, tcp)
	}
	write(client(3), peer, layers.TCP{SYN: true})
	write(here, client(3), layers.TCP{SYN: true, ACK: true, Ack: 1})
	return err
}
