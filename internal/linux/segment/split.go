package segment

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/gso"
)

// A Splitter is a [gso.Splitter] for the engine's packets. The zero Splitter has no segments.
type Splitter struct {
	gso.Splitter
	pkt dpr.Packet
}

// Start is that of [gso.Splitter]. If it completes the checksum of an ordinary packet, it also clears the packet's GSO.
func (s *Splitter) Start(p *dpr.Packet) bool {
	g := p.GSO
	left := gso.Offloads{Type: gso.Type(g.Type), NeedsCsum: g.NeedsCsum, CsumStart: g.CsumStart, CsumOffset: g.CsumOffset, Size: g.Size}
	if !s.Splitter.Start(p.Bytes(), left) {
		return false
	}
	if g.Type == dpr.GSONone {
		p.GSO = dpr.GSO{}
	}
	s.pkt = *p
	return true
}

// Next puts the next segments into dst, one into each element, after [dpr.Headroom], and
// returns their number: the smaller of len(dst) and Left. If ok is false, the buffer of
// dst[n] is smaller than dpr.Headroom plus the segment; the segment is not lost.
func (s *Splitter) Next(dst []dpr.Packet) (n int, ok bool) {
	for n < len(dst) && s.Left() > 0 {
		buf := dst[n].Buf
		if len(buf) < dpr.Headroom+s.NextLen() {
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
