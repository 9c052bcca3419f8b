package header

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
