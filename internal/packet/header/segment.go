package header

import "net/netip"

// AppendSegment appends an IP packet that has a TCP segment without data, such as a probe or a reset. The ports of fields
// are ignored.
func AppendSegment(buf []byte, from, to netip.AddrPort, fields TCPFields) []byte {
	fields.SrcPort = from.Port()
	fields.DstPort = to.Port()
	ipLen := IPv4Len
	if to.Addr().Is6() {
		ipLen = IPv6Len
	}
	start := len(buf)
	buf = append(buf, make([]byte, ipLen+TCPLen)...)
	b := buf[start:]
	src := from.Addr().As16()
	dst := to.Addr().As16()
	PutTCP(b[ipLen:], &fields)
	PutChecksum(b[ipLen:], ProtoTCP, &src, &dst)
	const ttl = 64
	if to.Addr().Is6() {
		PutIPv6(b, &IPv6Fields{PayloadLen: TCPLen, NextHeader: ProtoTCP, HopLimit: ttl, Src: src, Dst: dst})
	} else {
		PutIPv4(b, &IPv4Fields{TotalLen: len(b), DF: true, TTL: ttl, Protocol: ProtoTCP, Src: src, Dst: dst})
	}
	return buf
}
