package segment

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A Splitter splits one GSO packet into its segments, all at once or a few at a time. The
// zero Splitter has none.
//
// Every segment gets the headers of the GSO packet with its own lengths, sequence number
// and complete checksum. IPv4 identifications count up from the GSO packet's. FIN and PSH
// stay on the last segment and CWR on the first, as network cards do. IPv4 and transport
// checksums are derived from those of the GSO packet, so that a wrong checksum stays
// wrong.
type Splitter struct {
	pkt     dpr.Packet
	l4, hdr int    // where the transport header and the payload start, in bytes
	size    int    // payload of each segment but the last, in bytes
	at      int    // where the payload of the next segment starts
	index   int    // of the next segment
	n       int    // segments in all
	partial uint32 // sum of the pseudo-header, without its length
}

// Start makes s split p, and forgets the rest of the previous packet. It returns false if p
// is not a valid GSO packet, and then s has no segments. An ordinary packet has one
// segment: itself, with its checksum completed in place. The bytes of p must not change
// until the last segment has been taken.
func (s *Splitter) Start(p *dpr.Packet) bool {
	*s = Splitter{}
	if p.GSO.Type == dpr.GSONone {
		if !CompleteChecksum(p) || p.Len == 0 {
			return false
		}
		s.pkt = *p
		s.size = p.Len
		s.n = 1
		return true
	}
	l4, hdr, ok := checkGSO(p)
	if !ok {
		return false
	}
	payload := p.Len - hdr
	size := int(p.GSO.Size)
	s.pkt = *p
	s.l4 = l4
	s.hdr = hdr
	s.size = size
	s.at = hdr
	s.n = max(1, (payload+size-1)/size)
	field := be.Uint16(p.Bytes()[l4+int(p.GSO.CsumOffset):])
	s.partial = uint32(field) + uint32(^uint16(p.Len-l4)) // Adding the complement subtracts the length.
	return true
}

// checkGSO checks that the headers of p and its GSO agree. It returns the
// offsets of its transport header and of its payload.
func checkGSO(p *dpr.Packet) (l4, hdr int, ok bool) {
	b := p.Bytes()
	g := p.GSO
	l4 = int(g.CsumStart)
	if !g.NeedsCsum || g.Size == 0 || len(b) > dpr.MaxPacket {
		return 0, 0, false
	}
	if l4 < header.IPv4Len || l4+header.UDPLen > len(b) {
		return 0, 0, false
	}
	is4 := header.Version(b) == 4
	followsIPv4 := is4 && header.IPv4(b).HeaderLen() == l4
	followsIPv6 := header.Version(b) == 6 && l4 >= header.IPv6Len
	if !followsIPv4 && !followsIPv6 {
		return 0, 0, false
	}
	switch g.Type {
	case dpr.GSOTCP4, dpr.GSOTCP6:
		if g.CsumOffset != tcpCsumOff || is4 != (g.Type == dpr.GSOTCP4) || l4+header.TCPLen > len(b) {
			return 0, 0, false
		}
		hdr = l4 + header.TCP(b[l4:]).HeaderLen()
		ok = hdr >= l4+header.TCPLen
	case dpr.GSOUDP:
		hdr = l4 + header.UDPLen
		ok = g.CsumOffset == udpCsumOff
	}
	return l4, hdr, ok && hdr <= len(b)
}

// Left returns how many segments have not been taken yet.
func (s *Splitter) Left() int { return s.n - s.index }

// MaxLen returns the length of the longest segment, headers included, in bytes.
func (s *Splitter) MaxLen() int { return min(s.hdr+s.size, s.pkt.Len) }

// Next puts the next segments into dst, one into each element, after [dpr.Headroom], and
// returns their number: the smaller of len(dst) and Left. If ok is false, the buffer of
// dst[n] is smaller than dpr.Headroom plus the segment; the segment is not lost.
func (s *Splitter) Next(dst []dpr.Packet) (n int, ok bool) {
	for n < len(dst) && s.Left() > 0 {
		buf := dst[n].Buf
		if len(buf) < dpr.Headroom+min(s.MaxLen(), s.hdr+s.pkt.Len-s.at) {
			return n, false
		}
		hdr, payload := s.Segment(buf[dpr.Headroom:])
		copy(buf[dpr.Headroom+len(hdr):], payload)
		dst[n] = dpr.Packet{
			Buf:      buf,
			Off:      dpr.Headroom,
			Len:      len(hdr) + len(payload),
			From:     s.pkt.From,
			FromMode: s.pkt.FromMode,
			Peer:     s.pkt.Peer,
			Mode:     s.pkt.Mode,
			Verdict:  s.pkt.Verdict,
		}
		n++
	}
	return n, true
}

// HeaderLen returns how many bytes Segment writes into its buffer.
func (s *Splitter) HeaderLen() int { return s.hdr }

// Segment takes the next segment without copying its payload. There must be one. It writes
// the headers to buf, which must have room for HeaderLen bytes, and returns that part of
// buf and the payload, which is a part of the GSO packet.
func (s *Splitter) Segment(buf []byte) (hdr, payload []byte) {
	b := s.pkt.Bytes()
	end := min(s.at+s.size, len(b))
	hdr = buf[:s.hdr]
	payload = b[s.at:end]
	if s.hdr > 0 {
		copy(hdr, b)
		s.writeIPHeader(hdr, len(payload))
		s.writeTransportHeader(hdr[s.l4:], payload)
	}
	s.at = end
	s.index++
	return hdr, payload
}

// writeIPHeader writes the lengths, identification and checksum of the IP header.
func (s *Splitter) writeIPHeader(hdr []byte, payload int) {
	if header.Version(hdr) == 6 {
		header.IPv6(hdr).SetPayloadLen(s.hdr - header.IPv6Len + payload)
		return
	}
	ip := header.IPv4(hdr)
	length := ip.TotalLen()
	id := ip.ID()
	ip.SetTotalLen(s.hdr + payload)
	ip.SetID(id + uint16(s.index))
	sum := checksum.Update16(ip.Checksum(), uint16(length), uint16(s.hdr+payload))
	ip.SetChecksum(checksum.Update16(sum, id, ip.ID()))
}

// writeTransportHeader writes the sequence number and flags, or the length, and the checksum.
func (s *Splitter) writeTransportHeader(l4, payload []byte) {
	length := uint32(len(l4) + len(payload))
	pseudo := checksum.Fold(s.partial + length)
	if s.pkt.GSO.Type == dpr.GSOUDP {
		udp := header.UDP(l4)
		udp.SetLength(int(length))
		udp.SetChecksum(pseudo)
		sum := checksum.Sum(payload, checksum.Sum(l4, 0))
		udp.SetChecksum(checksum.NonZero(^checksum.Fold(sum)))
		return
	}
	tcp := header.TCP(l4)
	tcp.SetSeq(tcp.Seq() + uint32(s.index*s.size))
	flags := tcp.Flags()
	if s.index > 0 {
		flags &^= header.CWR
	}
	if s.Left() > 1 {
		flags &^= header.FIN | header.PSH
	}
	tcp.SetFlags(flags)
	tcp.SetChecksum(pseudo)
	sum := checksum.Sum(payload, checksum.Sum(l4, 0))
	tcp.SetChecksum(^checksum.Fold(sum))
}
