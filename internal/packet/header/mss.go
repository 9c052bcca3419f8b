package header

import "github.com/carom-dpr/carom/internal/packet/checksum"

// ClampMSS lowers the MSS that a SYN or a SYN-ACK announces, so that no segment in the
// other direction makes a packet of more than mtu bytes. The MSS becomes mtu less the fixed
// headers: 40 bytes in IPv4 and 60 in IPv6. A sender that uses options subtracts them
// itself (RFC 6691). mtu is the path's MTU less the overhead of a tunnel. It counts as at
// least 68 or 1280, which every link carries. This limits only the other end, so both
// packets of a handshake must pass.
//
// b is the packet that p describes. partial says that its checksum still covers only the
// pseudo-header, and so not the option. The result says whether b was changed. Other
// packets are left alone, as are those without the option, those that announce less, and
// those whose bytes an authentication header covers.
func (p *Packet) ClampMSS(b []byte, mtu int, partial bool) bool {
	if p.TCPFlags&(SYN|RST|FIN) != SYN || p.AH {
		return false
	}
	limit := max(mtu, IPv4MinMTU) - IPv4Len - TCPLen
	if p.Version == 6 {
		limit = max(mtu, IPv6MinMTU) - IPv6Len - TCPLen
	}
	h := TCP(b[p.L4:p.Len])
	value, offset, ok := FindMSS(h)
	if !ok || int(value) <= limit {
		return false
	}
	if partial {
		be.PutUint16(h[offset:], uint16(limit))
	} else {
		SetMSS(h, offset, uint16(limit))
	}
	return true
}

// FindMSS looks for the MSS among the options of a TCP header. It returns the value in
// bytes and the offset of its two bytes from the start of the header, which may be odd. It
// is safe for any bytes: truncated or malformed options end the search.
func FindMSS(h TCP) (value uint16, offset int, ok bool) {
	for at, option := range h.options {
		if option[0] == tcpOptMSS && len(option) == tcpOptMSSLen {
			return be.Uint16(option[2:]), at + 2, true
		}
	}
	return 0, 0, false
}

// SetMSS stores an MSS at the offset that [FindMSS] returned and updates the checksum, even
// if the offset is odd and the value is in two words.
func SetMSS(h TCP, offset int, value uint16) {
	// Both words are in the header, since its length is even.
	words := h[offset&^1 : (offset+3)&^1]
	var old [4]byte
	n := copy(old[:], words)
	be.PutUint16(h[offset:], value)
	h.SetChecksum(checksum.Update(h.Checksum(), old[:n], words))
}

// CutPayload shortens the TCP segment that p describes to its headers, which b begins with, and returns their length.
// payload is what followed them. A wrong checksum stays wrong. partial is as for ClampMSS.
func (p *Packet) CutPayload(b, payload []byte, partial bool) int {
	was := uint16(p.Len - int(p.L4))
	p.Len -= p.PayloadLen
	p.PayloadLen = 0
	h := TCP(b[p.L4:p.Len])
	is := uint16(p.Len - int(p.L4))
	if partial {
		h.SetChecksum(^checksum.Update16(^h.Checksum(), was, is))
	} else {
		removed := checksum.Fold(checksum.Sum(payload, uint32(was)))
		h.SetChecksum(checksum.Update16(h.Checksum(), removed, is))
	}
	if p.Version == 6 {
		IPv6(b).SetPayloadLen(p.Len - IPv6Len)
	} else {
		IPv4(b).SetTotalLen(p.Len)
		IPv4(b).ComputeChecksum()
	}
	return p.Len
}

// SetWindow changes the window of the TCP segment b that p describes. partial is as for ClampMSS.
func (p *Packet) SetWindow(b []byte, window uint16, partial bool) {
	h := TCP(b[p.L4:])
	if !partial {
		h.SetChecksum(checksum.Update16(h.Checksum(), h.Window(), window))
	}
	be.PutUint16(h[14:], window)
}
