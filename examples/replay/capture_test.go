package main

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/gopacket"
	"github.com/google/gopacket/layers"
	"github.com/google/gopacket/pcapgo"
	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A recording says how a capture is made.
type recording struct {
	link     uint32                  // the number of its link type; the default is that of Ethernet
	wrap     func(pkt []byte) []byte // makes a frame; the default is an Ethernet frame
	snapshot int                     // the snapshot length; the default is none
}

// record returns a pcap file with the packets.
func (r recording) record(t testing.TB, packets ...[]byte) []byte {
	if r.link == 0 {
		r.link = uint32(layers.LinkTypeEthernet)
	}
	if r.wrap == nil {
		r.wrap = func(pkt []byte) []byte { return slices.Concat(make([]byte, 12), etherType(pkt), pkt) }
	}
	var file bytes.Buffer
	w := pcapgo.NewWriter(&file)
	require.NoError(t, w.WriteFileHeader(262144, 0))
	binary.LittleEndian.PutUint32(file.Bytes()[20:], r.link) // gopacket can write only one byte of it
	for _, pkt := range packets {
		whole := r.wrap(pkt)
		kept := whole
		if r.snapshot > 0 {
			kept = whole[:min(len(whole), r.snapshot)]
		}
		require.NoError(t, w.WritePacket(gopacket.CaptureInfo{Timestamp: began, CaptureLength: len(kept), Length: len(whole)}, kept))
	}
	return file.Bytes()
}

func etherType(pkt []byte) []byte {
	if header.Version(pkt) == 6 {
		return []byte{0x86, 0xdd}
	}
	return []byte{0x08, 0x00}
}

// withPartialChecksum returns a packet as Linux gives it to a network card.
func withPartialChecksum(pkt []byte) []byte {
	pkt = bytes.Clone(pkt)
	var h header.Packet
	h.Parse(pkt)
	partial := checksum.Fold(checksum.Pseudo(h.Src[:], h.Dst[:], h.Proto, uint32(h.Len)-uint32(h.L4)))
	header.TCP(pkt[h.L4:]).SetChecksum(partial)
	return pkt
}

// withoutIPv4Fields returns a packet as Windows gives it to a network card.
func withoutIPv4Fields(pkt []byte) []byte {
	pkt = bytes.Clone(pkt)
	if header.Version(pkt) == 4 {
		header.IPv4(pkt).SetTotalLen(0)
		header.IPv4(pkt).SetChecksum(0)
	}
	return pkt
}

// uploads returns the packets of a client that sends 20 kB over each version of IP. Its SYNs have data, too.
func uploads() (packets [][]byte) {
	for _, ends := range [][2]string{{"192.0.2.10:40000", "198.51.100.1:443"}, {"[2001:db8::10]:40000", "[2001:db8::1]:443"}} {
		seq := uint32(0)
		for i, length := range []int{200, 0, 500, 1460, 20000} {
			o := dprtest.Options{Flags: dprtest.ACK, Seq: seq, DF: true, Payload: bytes.Repeat([]byte{7}, length)}
			if i == 0 {
				o.Flags = dprtest.SYN
				seq++
			}
			seq += uint32(length)
			packets = append(packets, dprtest.TCP(netip.MustParseAddrPort(ends[0]), netip.MustParseAddrPort(ends[1]), o))
		}
	}
	return packets
}

// replayBytes replays a file, and returns the output.
func replayBytes(t *testing.T, file []byte) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "capture")
	require.NoError(t, os.WriteFile(name, file, 0o600))
	return strings.Join(runReplay(t, "-service", "tls=tcp:443@198.51.100.1,2001:db8::1", "-policy", "send-to h2", name), "\n")
}

// recordTwoInterfaces returns a pcapng file in which every other packet is on an interface of another link type.
func recordTwoInterfaces(t testing.TB, packets [][]byte) []byte {
	var file bytes.Buffer
	w, err := pcapgo.NewNgWriter(&file, layers.LinkTypeRaw)
	require.NoError(t, err)
	_, err = w.AddInterface(pcapgo.NgInterface{LinkType: layers.LinkTypeEthernet})
	require.NoError(t, err)
	for i, data := range packets {
		if i%2 == 1 {
			data = slices.Concat(make([]byte, 12), etherType(data), data)
		}
		info := gopacket.CaptureInfo{Timestamp: began, CaptureLength: len(data), Length: len(data), InterfaceIndex: i % 2}
		require.NoError(t, w.WritePacket(info, data))
	}
	require.NoError(t, w.Flush())
	return file.Bytes()
}

func compress(t *testing.T, file []byte) []byte {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	_, err := w.Write(file)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return packed.Bytes()
}

func TestOrdinaryCapturesLoseNoPacket(t *testing.T) {
	packets := uploads()
	cooked := func(pkt []byte) []byte { return slices.Concat(make([]byte, 14), etherType(pkt), pkt) }
	cooked2 := func(pkt []byte) []byte { return slices.Concat(etherType(pkt), make([]byte, 18), pkt) }
	for name, file := range map[string][]byte{
		"Ethernet":                recording{}.record(t, packets...),
		"-i any":                  recording{link: 276, wrap: cooked2}.record(t, packets...),
		"-i any, older tcpdump":   recording{link: 113, wrap: cooked}.record(t, packets...),
		"-s 128":                  recording{snapshot: 128}.record(t, packets...),
		"-i any -s 96":            recording{link: 276, wrap: cooked2, snapshot: 96}.record(t, packets...),
		"partial checksums":       recording{link: 101, wrap: withPartialChecksum}.record(t, packets...),
		"no length in the header": recording{link: 101, wrap: withoutIPv4Fields}.record(t, packets...),
		"pcapng":                  recordTwoInterfaces(t, packets),
		"pcapng with gzip":        compress(t, recordTwoInterfaces(t, packets)),
	} {
		t.Run(name, func(t *testing.T) {
			out := replayBytes(t, file)
			require.Equal(t, len(packets), strings.Count(out, " peer h2 "), out)
			require.NotContains(t, out, "skipped")
		})
	}
}

func TestTheTotalsSayWhatWasSkipped(t *testing.T) {
	out := replayBytes(t, recording{snapshot: 64}.record(t, uploads()...))
	require.Contains(t, out, "5 skipped: the snapshot length has cut off the headers", "those of IPv6")
	require.Contains(t, out, "4 cut off by the snapshot length, and filled up")

	bigTCP := append(withoutIPv4Fields(tcp(dprtest.ACK, 1, 0)), make([]byte, 100_000)...)
	require.Contains(t, replayBytes(t, recording{}.record(t, bigTCP)), "1 skipped: longer than 65,535 bytes")
}

func TestAWrongChecksumStaysWrong(t *testing.T) {
	syn := tcp(dprtest.SYN, 1, 0)
	syn[len(syn)-4]++
	require.Contains(t, replayBytes(t, recording{}.record(t, syn)), "dropped: bad-checksum")
}

// gopacket takes datagrams to port 5060 for SIP, and quotes those that it cannot decode.
func TestPayloadIsNotPrinted(t *testing.T) {
	call := dprtest.UDP(client, netip.AddrPortFrom(vip.Addr(), 5060), dprtest.Options{Payload: []byte("\x1b[2Jsecret\r\n\r\n")})
	out := replayBytes(t, recording{}.record(t, call))
	require.Contains(t, out, "UDP 40000 > 5060")
	require.NotContains(t, out, "secret")
}

// Whatever a frame holds, the replay goes on, and prints only text.
func FuzzFrame(f *testing.F) {
	for _, pkt := range uploads()[:2] {
		f.Add(slices.Concat(etherType(pkt), make([]byte, 18), pkt), uint8(linkTypeLinuxSLL2), uint16(0))
		f.Add(pkt[:40], uint8(layers.LinkTypeRaw), uint16(len(pkt)-40))
	}
	f.Fuzz(func(t *testing.T, data []byte, link uint8, missing uint16) {
		var file bytes.Buffer
		w := pcapgo.NewWriter(&file)
		require.NoError(t, w.WriteFileHeader(uint32(len(data)), layers.LinkType(link)))
		info := gopacket.CaptureInfo{Timestamp: began, CaptureLength: len(data), Length: len(data) + int(missing)}
		require.NoError(t, w.WritePacket(info, data))
		c, err := openCapture(&file)
		require.NoError(t, err)

		o, err := parseOptions([]string{"-service", "tls=tcp:443@198.51.100.1", "-peer", "h2", "-policy", "send-to h2", "-"}, io.Discard)
		require.NoError(t, err)
		var out strings.Builder
		r, err := newReplay(o, &out)
		require.NoError(t, err)
		defer r.engine.Close()
		require.NoError(t, r.run(c))
		require.Regexp(t, `^[ -~\n]*$`, out.String())
	})
}

// A file may end only between two frames. Otherwise the error names the frame.
func TestACutFileIsAnError(t *testing.T) {
	packets := uploads()[:2]
	for name, record := range map[string]func(packets [][]byte) []byte{
		"pcap":   func(packets [][]byte) []byte { return recording{}.record(t, packets...) },
		"pcapng": func(packets [][]byte) []byte { return recordTwoInterfaces(t, packets) },
	} {
		whole := record(packets)
		path := filepath.Join(t.TempDir(), name)
		for n := len(record(packets[:1])); n <= len(whole); n++ {
			require.NoError(t, os.WriteFile(path, whole[:n], 0o600))
			var errs strings.Builder
			status := run([]string{"-service", "tls=tcp:443@198.51.100.1", path}, io.Discard, &errs)
			if n == len(record(packets[:1])) || n == len(whole) {
				require.Zero(t, status, errs.String())
			} else {
				require.Contains(t, errs.String(), "frame 2: "+errCutOff.Error(), "%s, %d of %d bytes", name, n, len(whole))
			}
		}
	}
}
