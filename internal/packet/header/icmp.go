package header

import "github.com/carom-dpr/carom/internal/packet/checksum"

// Types and codes of ICMP (RFC 792) that the router handles.
const (
	ICMPUnreachable  = 3
	ICMPSourceQuench = 4
	ICMPRedirect     = 5
	ICMPTimeExceeded = 11
	ICMPParamProblem = 12
	ICMPCodePort     = 3 // of ICMPUnreachable
	ICMPCodeFragNeed = 4 // of ICMPUnreachable (RFC 1191)
)

// Types and codes of ICMPv6 (RFC 4443).
const (
	ICMPv6Unreachable  = 1
	ICMPv6TooBig       = 2
	ICMPv6TimeExceeded = 3
	ICMPv6Echo         = 128
	ICMPv6CodePort     = 4 // of ICMPv6Unreachable
)

// ICMP is an ICMP or ICMPv6 message, at least its first eight bytes.
type ICMP []byte

// Checksum returns the checksum field.
func (h ICMP) Checksum() uint16 { return be.Uint16(h[2:]) }

// Body returns what follows the first eight bytes: in an error, the quoted packet.
func (h ICMP) Body() []byte { return h[ICMPLen:] }

// SetChecksum stores the checksum field.
func (h ICMP) SetChecksum(sum uint16) { be.PutUint16(h[2:], sum) }

// ICMPFields is what [PutICMP] writes.
type ICMPFields struct {
	Type, Code uint8
	Rest       uint32 // bytes four to seven
}

// PutICMP writes the first eight bytes of a message to the front of b. The
// checksum is 0; see [PutChecksum].
func PutICMP(b []byte, f *ICMPFields) {
	h := ICMP(b[:ICMPLen])
	h[0] = f.Type
	h[1] = f.Code
	h.SetChecksum(0)
	be.PutUint32(h[4:], f.Rest)
}

// IsPortUnreachable reports whether the packet b that p describes is the error with which a stack refuses a datagram.
func (p *Packet) IsPortUnreachable(b []byte) bool {
	if !p.IsICMPError() {
		return false
	}
	code := b[p.L4+1]
	if p.Version == 4 {
		return p.ICMPType == ICMPUnreachable && code == ICMPCodePort
	}
	return p.ICMPType == ICMPv6Unreachable && code == ICMPv6CodePort
}

// Unused returns the header's last two bytes, which mean nothing in a "port unreachable".
func (h ICMP) Unused() uint16 { return be.Uint16(h[6:]) }

// SetUnused changes the header's last two bytes, and corrects the checksum.
func (h ICMP) SetUnused(value uint16) {
	h.SetChecksum(checksum.Update16(h.Checksum(), h.Unused(), value))
	be.PutUint16(h[6:], value)
}
