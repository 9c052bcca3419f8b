package header_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/carom-dpr/carom/internal/lab/captures"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

func TestIPv4View(t *testing.T) {
	h := header.IPv4(ip4(header.IPv4Fields{Protocol: 17, TOS: 0x12, ID: 0xabcd, FragOffset: 1480, More: true}, make([]byte, 8)))
	require.Equal(t, []any{20, uint8(0x12), 28, uint16(0xabcd), false, true, 1480, uint8(17), true},
		[]any{h.HeaderLen(), h.TOS(), h.TotalLen(), h.ID(), h.DF(), h.More(), h.FragOffset(), h.Protocol(), h.ChecksumOK()})
	require.Equal(t, client4[12:], h.Src())
	require.Equal(t, vip4[12:], h.Dst())
	require.Len(t, h.Payload(), 8)

	h.SetTOS(1)
	h.SetID(2)
	h.SetTotalLen(27)
	h.SetFragment(true, false, 0)
	require.False(t, h.ChecksumOK())
	h.ComputeChecksum()
	require.True(t, h.ChecksumOK())
	require.Equal(t, []any{uint8(1), uint16(2), 27, true, false, 0},
		[]any{h.TOS(), h.ID(), h.TotalLen(), h.DF(), h.More(), h.FragOffset()})
	h.SetFragment(false, false, 65528)
	require.False(t, h.DF() || h.More(), "the offset shares their byte")
}

func TestDecrementTTL(t *testing.T) {
	for id := range 1 << 16 {
		h := header.IPv4(ip4(header.IPv4Fields{Protocol: 6, ID: uint16(id)}, nil))
		h.DecrementTTL()
		require.Equal(t, uint8(63), header.Hops(h))
		got := h.Checksum()
		h.ComputeChecksum()
		require.Equal(t, h.Checksum(), got, "ID %#04x", id)
	}
}

// For some identification the right checksum of the IPv4 header is 0x0000, and that must be
// stored: UDP's rule does not apply to the IPv4 header.
func TestIPv4ChecksumMayBeZero(t *testing.T) {
	zeros := 0
	for id := range 1 << 16 {
		h := header.IPv4(ip4(header.IPv4Fields{Protocol: 6, ID: uint16(id)}, nil))
		require.NotEqual(t, uint16(0xffff), h.Checksum())
		if h.Checksum() == 0 {
			zeros++
		}
	}
	require.Positive(t, zeros)
}

func TestIPv6View(t *testing.T) {
	h := header.IPv6(udp6())
	h[1] = 0x1f
	h.SetTOS(0xac)
	require.Equal(t, []any{uint8(0xac), 13, uint8(17), uint8(64)}, []any{h.TOS(), h.PayloadLen(), h.NextHeader(), h.HopLimit()})
	require.EqualValues(t, 0xf, h[1]&0xf, "the flow label shares that byte")
	require.Equal(t, client6[:], h.Src())
	require.Equal(t, vip6[:], h.Dst())
	require.Equal(t, uint8(6), header.Version(h))

	h.SetPayloadLen(4)
	require.Equal(t, 4, h.PayloadLen())
}

func TestPutIPv6Fragment(t *testing.T) {
	var p header.Packet
	pkt := ip6(44, make([]byte, 8), make([]byte, 16))
	header.PutIPv6Fragment(pkt[header.IPv6Len:], 17, 1432, true, 0xdeadbeef)
	require.Equal(t, header.OK, p.Parse(pkt))
	require.Equal(t, []any{uint8(17), uint16(1432), true, true, uint32(0xdeadbeef)},
		[]any{p.Proto, p.FragOffset, p.More, p.Fragment, p.FragID})
}

func TestTransportViews(t *testing.T) {
	tcp := header.TCP(syn4())
	tcp.SetSrcPort(1)
	tcp.SetDstPort(2)
	tcp.SetSeq(3)
	tcp.SetFlags(header.FIN | header.ACK)
	require.Equal(t, []any{uint16(1), uint16(2), uint32(3), uint32(0), uint8(0x11), uint16(65535), 40},
		[]any{tcp.SrcPort(), tcp.DstPort(), tcp.Seq(), tcp.Ack(), tcp.Flags(), tcp.Window(), tcp.HeaderLen()})

	udp := header.UDP(datagram(client4, vip4, 5000, 53, "x"))
	udp.SetSrcPort(1)
	udp.SetDstPort(2)
	udp.SetLength(8)
	require.Equal(t, []any{uint16(1), uint16(2), 8}, []any{udp.SrcPort(), udp.DstPort(), udp.Length()})

	icmp := make(header.ICMP, 12)
	header.PutICMP(icmp, &header.ICMPFields{Type: 3, Code: 4, Rest: 1480})
	header.PutChecksum(icmp, header.ProtoICMP, nil, nil)
	require.Len(t, icmp.Body(), 4)
	require.True(t, header.ChecksumOK(icmp, header.ProtoICMP, nil, nil))
	require.Equal(t, ^uint16(0x0304+1480), icmp.Checksum())
}

func TestChecksums(t *testing.T) {
	for name, tt := range map[string]struct {
		pkt  []byte
		want bool
	}{
		"tcp4": {tcp4(), true}, "tcp6": {tcp6(), true}, "udp4": {udp4(), true}, "udp6": {udp6(), true},
		"damaged":                {with(tcp6(), 77, 'x'), false},
		"one too much":           {crafted()["wrong checksum"].pkt, false},
		"icmp":                   {crafted()["8 bytes quoted"].pkt, true},
		"icmpv6":                 {crafted()["incomplete chain"].pkt, true},
		"udp without a checksum": {with(udp4(), 26, 0, 0), false},
		"esp":                    {ip6(50, make([]byte, 20)), false},
	} {
		t.Run(name, func(t *testing.T) {
			var p header.Packet
			require.Equal(t, header.OK, p.Parse(tt.pkt))
			require.Equal(t, tt.want, header.ChecksumOK(tt.pkt[p.L4:p.Len], p.Proto, &p.Src, &p.Dst))
		})
	}
}

// The checksum after a routing header covers the final destination.
func TestChecksumBehindRoutingHeader(t *testing.T) {
	var p header.Packet
	pkt := crafted()["routing, one stop to go"].pkt
	require.NoError(t, dprtest.Check(pkt), "an independent opinion")
	require.Equal(t, header.OK, p.Parse(pkt))
	require.True(t, p.RouteDst)
	l4, end := pkt[p.L4:p.Len], header.Addr(pkt[p.L4-16:p.L4])
	require.False(t, header.ChecksumOK(l4, p.Proto, &p.Src, &p.Dst))
	require.True(t, header.ChecksumOK(l4, p.Proto, &p.Src, &end))
}

// A computed UDP checksum of zero is sent as 0xFFFF; TCP's stays zero.
func TestComputedZero(t *testing.T) {
	udp := datagram(client6, vip6, 5000, 53, "\x00\x00")
	copy(udp[8:], udp[6:8]) // the payload that takes the sum to 0xFFFF
	header.PutChecksum(udp, header.ProtoUDP, &client6, &vip6)
	require.Equal(t, uint16(0xffff), header.UDP(udp).Checksum())
	require.True(t, header.ChecksumOK(udp, header.ProtoUDP, &client6, &vip6))

	tcp := segment(client6, vip6, header.TCPFields{}, "\x00\x00")
	copy(tcp[20:], tcp[16:18])
	header.PutChecksum(tcp, header.ProtoTCP, &client6, &vip6)
	require.Equal(t, uint16(0), header.TCP(tcp).Checksum())
	require.True(t, header.ChecksumOK(tcp, header.ProtoTCP, &client6, &vip6))

	other := []byte{1, 2, 3, 4}
	header.PutChecksum(other, header.ProtoESP, &client6, &vip6)
	require.Equal(t, []byte{1, 2, 3, 4}, other)
}

// Real checksums, computed by other people's stacks.
func TestChecksumsOfCaptures(t *testing.T) {
	want := map[string]bool{
		"cksum_ip4_tcp_bad": false, "tcp_urgent_1byte": true, "icmp4_frag_needed_8byte_quote": true,
		"icmp6_incomplete_header_chain": true, "cksum_ip6_route0_tcp_good": true,
	}
	for _, file := range captures.Require(t) {
		right, known := want[file.Name]
		if !known {
			continue
		}
		var p header.Packet
		pkt := file.Packets[0]
		require.Equal(t, header.OK, p.Parse(pkt), file.Name)
		if p.RouteDst {
			p.Dst = header.Addr(pkt[p.L4-16 : p.L4]) // the final destination
		}
		require.Equal(t, right, header.ChecksumOK(pkt[p.L4:p.Len], p.Proto, &p.Src, &p.Dst), file.Name)
	}
}

func TestNothingHasNoVersion(t *testing.T) { require.Zero(t, header.Version(nil)) }

func TestHeadersOverwriteUsedBuffers(t *testing.T) {
	for want, put := range map[string]func([]byte){
		"0000 0000 00000000 00000000 6000 0000 0000 0000 01000000": func(b []byte) { header.PutTCP(b, &header.TCPFields{Options: []byte{1}}) },
		"0000 0000 0008 0000": func(b []byte) { header.PutUDP(b, &header.UDPFields{Length: 8}) },
		"1100 0008 00000001":  func(b []byte) { header.PutIPv6Fragment(b, 17, 8, false, 1) },
		"0300 0000 00000000":  func(b []byte) { header.PutICMP(b, &header.ICMPFields{Type: 3}) },
	} {
		b := bytes.Repeat([]byte{0xff}, len(unhex(want)))
		put(b)
		require.Equal(t, unhex(want), b)
	}
}

// These bytes add up to 0xffff with their pseudo-header, but contain no checksum.
func TestMissingChecksumIsNotRight(t *testing.T) {
	var zero header.Addr
	require.False(t, header.ChecksumOK(unhex("ffde 0000 0008 0000"), header.ProtoUDP, &zero, &zero))
	require.False(t, header.ChecksumOK(unhex("fff9"), header.ProtoIPIP, &zero, &zero))
}

func TestAppendingToAnAddressCannotChangeThePacket(t *testing.T) {
	v4, v6 := header.IPv4(udp4()), header.IPv6(udp6())
	require.Equal(t, []int{4, 4, 16, 16}, []int{cap(v4.Src()), cap(v4.Dst()), cap(v6.Src()), cap(v6.Dst())})
}
