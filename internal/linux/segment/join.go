package segment

import (
	"bytes"
	"cmp"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Join appends a TCP segment to p if it continues p, and reports whether it did. p becomes a
// GSO packet that a [Splitter] cuts into the same segments again, so it must be an ordinary packet or
// the result of Join. Segments with a wrong checksum are left alone, since nobody verifies that of a
// GSO packet; so are those with IP options or extension headers.
func Join(p *dpr.Packet, next []byte) bool {
	b := p.Bytes()
	l4, hdr, ok := plainTCP(next)
	if !ok || p.Len <= hdr || p.GSO.NeedsCsum != (p.GSO.Type != dpr.GSONone) {
		return false
	}
	have := p.Len - hdr
	more := len(next) - hdr
	size := cmp.Or(int(p.GSO.Size), have)
	// Only the last segment may be shorter than the others.
	keepsSegmentSize := 0 < more && more <= size && have%size == 0
	hasRoom := p.Len+more <= min(dpr.MaxPacket, len(p.Buf)-p.Off)
	if !keepsSegmentSize || !hasRoom {
		return false
	}
	if !sameIP(b, next, have/size) || !continuesTCP(b[l4:hdr], next[l4:hdr], have) || !checksumsOK(next, l4) {
		return false
	}
	if p.GSO.Type == dpr.GSONone {
		if _, _, ok := plainTCP(b); !ok || !checksumsOK(b, l4) {
			return false
		}
	}
	p.Len += copy(p.Buf[p.Off+p.Len:], next[hdr:])
	b = p.Bytes()
	if l4 == header.IPv4Len {
		header.IPv4(b).SetTotalLen(p.Len)
		header.IPv4(b).ComputeChecksum()
	} else {
		header.IPv6(b).SetPayloadLen(p.Len - l4)
	}
	header.TCP(b[l4:]).SetFlags(header.TCP(next[l4:]).Flags())
	makeGSO(p, l4, hdr, uint16(size))
	return true
}

// AdoptMerged makes a GSO packet of TCP segments of one size that a network card has merged, and reports whether it could.
// It overwrites the packet's checksum, which may be anything, so the card must have verified those of the segments.
func AdoptMerged(p *dpr.Packet, size uint16) bool {
	l4, hdr, ok := plainTCP(p.Bytes())
	if !ok || size == 0 {
		return false
	}
	makeGSO(p, l4, hdr, size)
	return true
}

// makeGSO gives a packet a segment size and a partial checksum. l4 and hdr are the results of plainTCP.
func makeGSO(p *dpr.Packet, l4, hdr int, size uint16) {
	p.GSO = dpr.GSO{
		Type:       dpr.GSOTCP6,
		NeedsCsum:  true,
		CsumStart:  uint16(l4),
		CsumOffset: tcpCsumOff,
		HdrLen:     uint16(hdr),
		Size:       size,
	}
	if l4 == header.IPv4Len {
		p.GSO.Type = dpr.GSOTCP4
	}
	b := p.Bytes()
	header.TCP(b[l4:]).SetChecksum(checksum.Fold(pseudoSum(b, l4)))
}

// plainTCP returns the offsets of the TCP header and of the payload, if b is exactly one unfragmented
// packet whose TCP header directly follows the shortest IP header.
func plainTCP(b []byte) (l4, hdr int, ok bool) {
	if whole, _ := TrimPadding(b); len(whole) != len(b) || len(b) == 0 {
		return 0, 0, false
	}
	if ip := header.IPv4(b); header.Version(b) == 4 {
		l4 = header.IPv4Len
		ok = ip.HeaderLen() == header.IPv4Len && ip.Protocol() == header.ProtoTCP && !ip.More() && ip.FragOffset() == 0
	} else {
		l4 = header.IPv6Len
		ok = header.IPv6(b).NextHeader() == header.ProtoTCP
	}
	if !ok || len(b) < l4+header.TCPLen {
		return 0, 0, false
	}
	hdr = l4 + header.TCP(b[l4:]).HeaderLen()
	return l4, hdr, l4+header.TCPLen <= hdr && hdr <= len(b)
}

// sameIP reports whether the IP header of next is that of b's segment with the index.
func sameIP(b, next []byte, index int) bool {
	if header.Version(next) == 6 { // all but the length
		return bytes.Equal(b[:4], next[:4]) && bytes.Equal(b[6:header.IPv6Len], next[6:header.IPv6Len])
	}
	return bytes.Equal(b[:2], next[:2]) && // version, header length, type of service
		header.IPv4(next).ID() == header.IPv4(b).ID()+uint16(index) &&
		bytes.Equal(b[6:ip4CsumOff], next[6:ip4CsumOff]) && // flags, TTL, protocol
		bytes.Equal(b[ip4CsumOff+2:header.IPv4Len], next[ip4CsumOff+2:header.IPv4Len]) // addresses
}

// continuesTCP reports whether the header next differs from first only by starting so many bytes later,
// and perhaps by PSH, which ends a GSO packet.
func continuesTCP(first, next header.TCP, later int) bool {
	return first.Flags()&^header.ECE == header.ACK &&
		next.Flags()&^header.PSH == first.Flags() &&
		next.Seq() == first.Seq()+uint32(later) &&
		next.Window() == first.Window() &&
		bytes.Equal(first[:4], next[:4]) && // ports
		bytes.Equal(first[8:13], next[8:13]) && // acknowledgement and header length
		bytes.Equal(first[tcpCsumOff+2:], next[tcpCsumOff+2:]) // urgent pointer and options
}

func checksumsOK(b []byte, l4 int) bool {
	is4 := l4 == header.IPv4Len
	if is4 && !header.IPv4(b).ChecksumOK() {
		return false
	}
	return checksum.Fold(checksum.Sum(b[l4:], pseudoSum(b, l4))) == 0xffff
}

func pseudoSum(b []byte, l4 int) uint32 {
	if l4 == header.IPv4Len {
		return checksum.Pseudo(header.IPv4(b).Src(), header.IPv4(b).Dst(), header.ProtoTCP, uint32(len(b)-l4))
	}
	return checksum.Pseudo(header.IPv6(b).Src(), header.IPv6(b).Dst(), header.ProtoTCP, uint32(len(b)-l4))
}
