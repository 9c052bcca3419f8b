package segment_test

import (
	"encoding/binary"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// spec describes a packet. Its bytes are the reference for Splitter's results.
type spec struct {
	dprtest.Options
	is6, udp         bool
	srcPort, dstPort uint16
	flow             uint32 // IPv6's flow label
	rsvd             byte   // the bits beside TCP's header length
}

var timestamps = []byte{1, 1, 8, 10, 0, 0, 1, 2, 0, 0, 3, 4}

func tcp4(payload int) spec {
	return spec{srcPort: 0xc001, dstPort: 80, Options: dprtest.Options{
		TOS: 2, TTL: 63, ID: 0xfffe, DF: true, Seq: 0xfffffff0, Ack: 77,
		Flags: dprtest.ACK, Window: 501, TCPOptions: timestamps, Payload: pattern(payload),
	}}
}

func tcp6(payload int) spec {
	s := tcp4(payload)
	s.is6, s.flow = true, 0x12345
	return s
}

func udp4(payload int) spec {
	return spec{udp: true, srcPort: 0xc001, dstPort: 80, Options: dprtest.Options{TTL: 63, ID: 9, Payload: pattern(payload)}}
}

func udp6(payload int) spec {
	s := udp4(payload)
	s.is6 = true
	return s
}

func pattern(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i*7 + i>>8)
	}
	return b
}

func (s spec) ipLen() int {
	if s.is6 {
		return 40
	}
	return 20 + len(s.IPOptions)
}

func (s spec) hdrLen() int {
	if s.udp {
		return s.ipLen() + 8
	}
	return s.ipLen() + 20 + len(s.TCPOptions)
}

// bytes builds the packet. If partial is set, the transport checksum is left incomplete.
func (s spec) bytes(partial bool) []byte {
	src, dst := s.addrs()
	build := dprtest.TCP
	if s.udp {
		build = dprtest.UDP
	}
	if partial {
		s.Checksum = dprtest.ChecksumPartial
	}
	b := build(netip.AddrPortFrom(src, s.srcPort), netip.AddrPortFrom(dst, s.dstPort), s.Options)
	if s.is6 {
		binary.BigEndian.PutUint32(b, binary.BigEndian.Uint32(b)|s.flow)
	}
	if s.rsvd != 0 {
		b[s.ipLen()+12] |= s.rsvd
		if !partial {
			header.PutChecksum(b[s.ipLen():], header.ProtoTCP, new(src.As16()), new(dst.As16()))
		}
	}
	return b
}

func (s spec) addrs() (src, dst netip.Addr) {
	if s.is6 {
		return netip.MustParseAddr("2001:db8:1:2:3:4:5:6"), netip.MustParseAddr("2001:db8:a:b:c:d:e:f")
	}
	return netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("198.51.100.2")
}

// ipHeader returns a packet that ends after its IP header.
func (s spec) ipHeader() []byte {
	src, dst := s.addrs()
	return dprtest.IP(src, dst, header.ProtoTCP, dprtest.Options{})
}

// segments returns the packets that a network card would send.
func (s spec) segments(size int) [][]byte {
	var out [][]byte
	for at := 0; at < len(s.Payload) || at == 0; at += size {
		seg := s
		seg.Payload = s.Payload[at:min(at+size, len(s.Payload))]
		seg.ID += uint16(at / size)
		seg.Seq += uint32(at)
		if at > 0 {
			seg.Flags &^= dprtest.CWR
		}
		if at+size < len(s.Payload) {
			seg.Flags &^= dprtest.FIN | dprtest.PSH
		}
		out = append(out, seg.bytes(false))
	}
	return out
}

// gsoPacket returns the packet as a GSO packet.
func (s spec) gsoPacket(size int) dpr.Packet {
	g := dpr.GSO{
		Type: dpr.GSOTCP4, NeedsCsum: true, CsumStart: uint16(s.ipLen()), CsumOffset: 16,
		HdrLen: uint16(s.hdrLen()), Size: uint16(size),
	}
	if s.is6 {
		g.Type = dpr.GSOTCP6
	}
	if s.udp {
		g.Type, g.CsumOffset = dpr.GSOUDP, 6
	}
	return dprtest.Packet(s.bytes(true), g)
}
