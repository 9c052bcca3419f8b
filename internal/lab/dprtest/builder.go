// Package dprtest helps to test code that handles packets: it builds packets, checks them, and forwards them in memory.
//
// [TCP], [UDP], [ICMP] and similar functions build whole IP packets, valid by default and
// invalid on request. [Check] validates a packet independently, with gopacket as its
// decoder, and [Describe] and [Diff] describe packets in words. A [Network] joins endpoints
// in memory over links with loss, delay, reordering, duplication and an MTU. An [Endpoint]
// is a dpr.Device. It works under testing/synctest, where seconds of delay cost no time. A [Listener]
// connects byte streams in memory, for tests that need no packets.
//
// The builders panic on arguments that make no sense, such as addresses of different IP
// versions: that is a mistake in the test.
package dprtest

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"iter"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Flags are the flags of a TCP header.
type Flags uint8

// The flags of TCP (RFC 9293, RFC 3168).
const (
	FIN Flags = 1 << iota
	SYN
	RST
	PSH
	ACK
	URG
	ECE
	CWR
)

// String returns the flags' initials, SYN and ACK as "SA". ECE is "E", CWR "C".
func (f Flags) String() string {
	var b strings.Builder
	for i, c := range "FSRPAUEC" {
		if f&(1<<i) != 0 {
			b.WriteRune(c)
		}
	}
	return b.String()
}

// Checksum says what a builder stores in the checksum field of TCP, UDP or ICMP.
type Checksum uint8

const (
	// ChecksumValid is the correct checksum.
	ChecksumValid Checksum = iota
	// ChecksumWrong is the correct checksum plus one, modulo 0xFFFF.
	ChecksumWrong
	// ChecksumPartial is the sum of the pseudo-header only, as a stack leaves it to a device that
	// completes checksums.
	ChecksumPartial
	// ChecksumZero is 0. Over IPv4 it says that a UDP datagram has no checksum.
	ChecksumZero
)

// Options describes how a packet differs from an ordinary one. The zero Options stand for
// an ordinary packet. Fields for other protocols are ignored.
type Options struct {
	// Flags are TCP's.
	Flags Flags
	// Seq and Ack are TCP's sequence and acknowledgement numbers.
	Seq, Ack uint32
	// Window is TCP's, unscaled; 0 stands for 65,535.
	Window uint16
	// MSS, if not 0, adds the TCP option for the maximum segment size, before TCPOptions.
	MSS uint16
	// TCPOptions are TCP options. They are padded to a multiple of four bytes.
	TCPOptions []byte
	// Payload follows the transport header. It is copied.
	Payload []byte
	// Checksum selects the content of the transport header's checksum field.
	Checksum Checksum

	// TTL is the TTL or hop limit; 0 stands for 64.
	TTL uint8
	// TOS is DSCP and ECN, the traffic class in IPv6.
	TOS uint8
	// DF forbids the fragmentation of an IPv4 packet.
	DF bool
	// ID is the identification of an IPv4 packet.
	ID uint16
	// IPOptions are the options of an IPv4 packet, padded to a multiple of four bytes.
	IPOptions []byte
	// Extensions are the extension headers of an IPv6 packet, in order.
	Extensions []Extension
}

// TCP returns a TCP segment from src to dst.
func TCP(src, dst netip.AddrPort, o Options) []byte {
	f := header.TCPFields{
		SrcPort: src.Port(), DstPort: dst.Port(), Seq: o.Seq, Ack: o.Ack,
		Flags: uint8(o.Flags), Window: cmp.Or(o.Window, 65535), Options: o.TCPOptions,
	}
	if o.MSS != 0 {
		f.Options = append([]byte{2, 4, byte(o.MSS >> 8), byte(o.MSS)}, o.TCPOptions...)
	}
	l4 := make([]byte, header.TCPLen+len(f.Options)+3+len(o.Payload))
	n := header.PutTCP(l4, &f)
	n += copy(l4[n:], o.Payload)
	return buildPacket(src.Addr(), dst.Addr(), header.ProtoTCP, l4[:n], o)
}

// UDP returns a UDP datagram from src to dst.
func UDP(src, dst netip.AddrPort, o Options) []byte {
	l4 := make([]byte, header.UDPLen, header.UDPLen+len(o.Payload))
	header.PutUDP(l4, &header.UDPFields{SrcPort: src.Port(), DstPort: dst.Port(), Length: header.UDPLen + len(o.Payload)})
	return buildPacket(src.Addr(), dst.Addr(), header.ProtoUDP, append(l4, o.Payload...), o)
}

// ICMP returns an ICMP message, or an ICMPv6 one between IPv6 addresses. rest is its bytes
// four to seven, whose meaning depends on the type.
func ICMP(src, dst netip.Addr, kind, code uint8, rest uint32, o Options) []byte {
	l4 := make([]byte, header.ICMPLen, header.ICMPLen+len(o.Payload))
	header.PutICMP(l4, &header.ICMPFields{Type: kind, Code: code, Rest: rest})
	proto := uint8(header.ProtoICMP)
	if src.Unmap().Is6() {
		proto = header.ProtoICMPv6
	}
	return buildPacket(src, dst, proto, append(l4, o.Payload...), o)
}

// IP returns a packet of any other protocol, such as 4 for IPv4 in IP, whose
// payload is o.Payload.
func IP(src, dst netip.Addr, proto uint8, o Options) []byte {
	return buildPacket(src, dst, proto, o.Payload, o)
}

// Packet returns a copy of b as a device reads it: after the headroom, in a buffer that holds any packet.
func Packet(b []byte, g dpr.GSO) dpr.Packet {
	p := dpr.NewPackets(1, dpr.MaxPacket)[0]
	p.Len = copy(p.Buf[p.Off:], b)
	p.GSO = g
	return p
}

// buildPacket stores the checksum that the options ask for in l4 and puts an IP header
// before it.
func buildPacket(src, dst netip.Addr, proto uint8, l4 []byte, o Options) []byte {
	src, dst = src.Unmap(), dst.Unmap()
	if !src.IsValid() || src.Is4() != dst.Is4() {
		panic("dprtest: addresses " + src.String() + " and " + dst.String() + " are not of one version")
	}
	o.TTL = cmp.Or(o.TTL, 64)
	if src.Is4() {
		storeChecksum(l4, proto, src.As16(), dst.As16(), o.Checksum)
		return buildIPv4(src, dst, proto, l4, o)
	}
	storeChecksum(l4, proto, src.As16(), finalDestination(dst, o.Extensions), o.Checksum)
	return buildIPv6(src, dst, proto, l4, o)
}

func buildIPv4(src, dst netip.Addr, proto uint8, l4 []byte, o Options) []byte {
	headerLen := header.IPv4Len + (len(o.IPOptions)+3)/4*4
	if headerLen > header.IPv4MaxLen || headerLen+len(l4) > 65535 {
		panic("dprtest: the IPv4 packet is too long")
	}
	b := make([]byte, headerLen, headerLen+len(l4))
	header.PutIPv4(b, &header.IPv4Fields{
		TOS: o.TOS, TotalLen: headerLen + len(l4), ID: o.ID, DF: o.DF, TTL: o.TTL, Protocol: proto,
		Src: src.As16(), Dst: dst.As16(),
	})
	b[0] = 4<<4 | byte(headerLen/4)
	copy(b[header.IPv4Len:], o.IPOptions)
	header.IPv4(b).ComputeChecksum()
	return append(b, l4...)
}

func buildIPv6(src, dst netip.Addr, proto uint8, l4 []byte, o Options) []byte {
	b := make([]byte, header.IPv6Len)
	next := 6 // offset of the field for the next header's number
	for _, e := range o.Extensions {
		b[next] = e.Proto
		next = len(b)
		b = append(b, e.Header...)
	}
	b[next] = proto
	first := b[6]
	b = append(b, l4...)
	if len(b)-header.IPv6Len > 65535 {
		panic("dprtest: the IPv6 packet is too long")
	}
	header.PutIPv6(b, &header.IPv6Fields{
		TOS: o.TOS, PayloadLen: len(b) - header.IPv6Len, NextHeader: first, HopLimit: o.TTL,
		Src: src.As16(), Dst: dst.As16(),
	})
	return b
}

func storeChecksum(l4 []byte, proto uint8, src, dst header.Addr, c Checksum) {
	offset, ok := header.ChecksumOffset(proto)
	if !ok || len(l4) < offset+2 {
		return
	}
	header.PutChecksum(l4, proto, &src, &dst)
	field := l4[offset : offset+2]
	switch c {
	case ChecksumWrong:
		binary.BigEndian.PutUint16(field, checksum.Fold(uint32(binary.BigEndian.Uint16(field))+1))
	case ChecksumPartial:
		sum := checksum.Pseudo(src[:], dst[:], proto, uint32(len(l4)))
		binary.BigEndian.PutUint16(field, checksum.Fold(sum))
	case ChecksumZero:
		clear(field)
	}
}

// An Extension is an IPv6 extension header: its number and its bytes. The builders fill in
// the first byte, which is the number of the next header.
type Extension struct {
	// Proto is the number of this header, which the header before it contains.
	Proto uint8
	// Header is the whole header. Its length is a multiple of eight bytes, or of four for
	// an authentication header.
	Header []byte
}

// HopByHop returns a hop-by-hop options header with 8 bytes of padding.
func HopByHop() Extension {
	return Extension{header.ProtoHopByHop, []byte{0, 0, 1, 4, 0, 0, 0, 0}}
}

// DestOpts returns a destination options header with n bytes of padding, a multiple of
// eight up to 256.
func DestOpts(n int) Extension {
	b := make([]byte, n)
	b[1], b[2], b[3] = byte(n/8-1), 1, byte(n-4)
	return Extension{header.ProtoDestOpts, b}
}

// Routing returns a routing header of type 0 that lists hops. left is its Segments Left field: how many of them
// are still ahead. RFC 5095 deprecates the type, but checksums after it must still be right.
func Routing(left int, hops ...netip.Addr) Extension {
	b := []byte{0, byte(2 * len(hops)), 0, byte(left), 0, 0, 0, 0}
	for _, hop := range hops {
		b = append(b, hop.AsSlice()...)
	}
	return Extension{header.ProtoRouting, b}
}

// AtomicFragment returns the fragment header of an unfragmented packet (RFC 6946).
func AtomicFragment(id uint32) Extension {
	b := make([]byte, header.IPv6FragmentLen)
	header.PutIPv6Fragment(b, 0, 0, false, id)
	return Extension{header.ProtoFragment, b}
}

// Auth returns an authentication header with an integrity value of twelve zeros.
func Auth(spi, seq uint32) Extension {
	b := make([]byte, 24)
	b[1] = 24/4 - 2
	binary.BigEndian.PutUint32(b[4:], spi)
	binary.BigEndian.PutUint32(b[8:], seq)
	return Extension{header.ProtoAH, b}
}

// finalDestination returns the address that the transport checksum covers: the final destination in
// a routing header (RFC 8200, section 8.1).
func finalDestination(dst netip.Addr, extensions []Extension) header.Addr {
	for _, e := range extensions {
		if n := len(e.Header); e.Proto == header.ProtoRouting && e.Header[3] > 0 && n >= 24 {
			return header.Addr(e.Header[n-16:])
		}
	}
	return dst.As16()
}

// Lengths to quote in ICMP errors, in bytes after the IP header.
const (
	// ShortQuote is what RFC 792 promises: the first eight bytes.
	ShortQuote = 8
	// LongQuote is as much as fits a packet that every link forwards: 576 bytes in IPv4 (RFC
	// 1812, section 4.3.2.3), 1,280 bytes in IPv6 (RFC 4443).
	LongQuote = 1 << 16
)

// TooBig returns the ICMP error with which the router from tells the sender of pkt that the
// next link's MTU is mtu bytes. quote is the number of bytes to quote after the IP header.
func TooBig(from netip.Addr, pkt []byte, mtu uint16, quote int) []byte {
	if from.Unmap().Is4() {
		return ICMPError(from, pkt, header.ICMPUnreachable, header.ICMPCodeFragNeed, uint32(mtu), quote)
	}
	return ICMPError(from, pkt, header.ICMPv6TooBig, 0, uint32(mtu), quote)
}

// PortUnreachable returns the ICMP error with which the host from tells the sender of pkt
// that nobody listens.
func PortUnreachable(from netip.Addr, pkt []byte, quote int) []byte {
	if from.Unmap().Is4() {
		return ICMPError(from, pkt, header.ICMPUnreachable, header.ICMPCodePort, 0, quote)
	}
	return ICMPError(from, pkt, header.ICMPv6Unreachable, header.ICMPv6CodePort, 0, quote)
}

// ICMPError returns an ICMP error of any type about pkt, from the address from to the
// sender of pkt. rest is its bytes four to seven; quote is the number of bytes to quote
// after the IP header.
func ICMPError(from netip.Addr, pkt []byte, kind, code uint8, rest uint32, quote int) []byte {
	p := mustParse(pkt)
	maxQuote, ipLen := 576-header.IPv4Len-header.ICMPLen, 0
	if p.Version == 4 {
		ipLen = header.IPv4(pkt).HeaderLen()
	} else {
		maxQuote, ipLen = header.IPv6MinMTU-header.IPv6Len-header.ICMPLen, header.IPv6Len
	}
	quoted := pkt[:min(ipLen+quote, maxQuote, p.Len)]
	return ICMP(from, p.Source().Addr(), kind, code, rest, Options{Payload: quoted})
}

// Fragment cuts a packet into fragments of at most mtu bytes each and returns them in
// order. If the packet fits, it returns a copy. The DF bit is ignored, and all fragments
// repeat all IPv4 options. The identification of IPv6 fragments is derived from the
// packet's bytes.
func Fragment(pkt []byte, mtu int) [][]byte {
	p := mustParse(pkt)
	switch {
	case p.Fragment:
		panic("dprtest: the packet is a fragment: " + Describe(pkt))
	case p.Len <= mtu:
		return [][]byte{slices.Clone(pkt[:p.Len])}
	case p.Version == 4:
		return fragment4(header.IPv4(pkt[:p.Len]), mtu)
	}
	return fragment6(pkt[:p.Len], mtu)
}

func fragment4(pkt header.IPv4, mtu int) (frags [][]byte) {
	head, body := pkt[:pkt.HeaderLen()], pkt.Payload()
	offset := 0
	for piece := range splitPayload(body, mtu-len(head)) {
		f := header.IPv4(append(slices.Clone(head), piece...))
		f.SetTotalLen(len(f))
		f.SetFragment(false, offset+len(piece) < len(body), offset)
		f.ComputeChecksum()
		frags = append(frags, f)
		offset += len(piece)
	}
	return frags
}

func fragment6(pkt []byte, mtu int) (frags [][]byte) {
	next, head := unfragmentable(pkt)
	proto := pkt[next]
	body := pkt[head:]
	id := crc32.ChecksumIEEE(pkt)
	offset := 0
	for piece := range splitPayload(body, mtu-head-header.IPv6FragmentLen) {
		f := append(slices.Clone(pkt[:head]), make([]byte, header.IPv6FragmentLen)...)
		f[next] = header.ProtoFragment
		header.PutIPv6Fragment(f[head:], proto, offset, offset+len(piece) < len(body), id)
		f = append(f, piece...)
		header.IPv6(f).SetPayloadLen(len(f) - header.IPv6Len)
		frags = append(frags, f)
		offset += len(piece)
	}
	return frags
}

// unfragmentable returns how many bytes at the front of an IPv6 packet every fragment
// repeats: everything up to the last hop-by-hop or routing header (RFC 8200, section 4.5).
// next is the offset of the field for the next header's number.
func unfragmentable(pkt []byte) (next, length int) {
	next, length = 6, header.IPv6Len
	for at, number := length, next; ; {
		switch pkt[number] {
		case header.ProtoHopByHop, header.ProtoRouting, header.ProtoDestOpts:
		default:
			return next, length
		}
		repeated := pkt[number] != header.ProtoDestOpts
		number, at = at, at+8+8*int(pkt[at+1])
		if repeated {
			next, length = number, at
		}
	}
}

// splitPayload divides a payload into pieces of at most size bytes, all but the last of which
// are a multiple of eight long. It panics if there is no room for eight.
func splitPayload(payload []byte, size int) iter.Seq[[]byte] { return slices.Chunk(payload, size&^7) }

func mustParse(pkt []byte) *header.Packet {
	p := new(header.Packet)
	if r := p.Parse(pkt); r != header.OK {
		panic("dprtest: not an IP packet: " + r.String())
	}
	return p
}
