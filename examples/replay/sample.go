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
	const flags = "-service web=tcp:80@198.51.100.1 -peer h2 -policy rr"
	f, err := os.CreateTemp("", "sample*.pcap")
	if err == nil {
		defer os.Remove(f.Name())
		err = errors.Join(writeSample(f), f.Close())
	}
	if err != nil {
		fmt.Fprintln(stderr, "replay:", err)
		return 1
	}
	fmt.Fprintf(stdout, "Two clients dial a host that shares them with its peer h2. Each line says where the engine sends a packet.\n"+
		"For a capture of your own: replay %s FILE\n\n", flags)
	return run(append(strings.Fields(flags), f.Name()), stdout, stderr)
}

// writeSample writes a capture in which two clients open a connection, and close it.
func writeSample(w io.Writer) error {
	capture, buf, now := pcapgo.NewWriter(w), gopacket.NewSerializeBuffer(), time.Now()
	err := capture.WriteFileHeader(1500, layers.LinkTypeRaw)
	for _, tcp := range []layers.TCP{{SYN: true}, {ACK: true, Seq: 1}, {ACK: true, FIN: true, Seq: 1}} {
		for client := range byte(2) {
			ip := &layers.IPv4{Version: 4, TTL: 64, Protocol: layers.IPProtocolTCP, SrcIP: net.IP{203, 0, 113, 1 + client}, DstIP: net.IP{198, 51, 100, 1}}
			tcp.SrcPort, tcp.DstPort, now = 40000, 80, now.Add(time.Millisecond)
			err = errors.Join(err, tcp.SetNetworkLayerForChecksum(ip),
				gopacket.SerializeLayers(buf, gopacket.SerializeOptions{FixLengths: true, ComputeChecksums: true}, ip, &tcp))
			packet := buf.Bytes()
			err = errors.Join(err, capture.WritePacket(gopacket.CaptureInfo{Timestamp: now, CaptureLength: len(packet), Length: len(packet)}, packet))
		}
	}
	return err
}
