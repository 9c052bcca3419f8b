package gue

import (
	"encoding/binary"
	"net/netip"

	"github.com/carom-dpr/carom/internal/auth/clusterkey"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Port is the UDP port that IANA assigned to GUE.
const Port = 6080

// maxHops is the highest hop count that is accepted. A host that turns out not to serve
// the flow may pass the packet on once, and the next host once more.
const maxHops = 2

const (
	baseLen    = 4  // of GUE's own fields, in bytes
	privateLen = 12 // of our private field, in bytes
	headerLen  = baseLen + privateLen

	hlenMask = 0x1f // header length beyond the base, in words of 4 bytes

	packetFirstByte  = privateLen / 4         // variant 0, and the header's length
	controlFirstByte = 0x20 | packetFirstByte // with the flag C
)

// The offsets of the header's fields after the first byte, in bytes.
const (
	protoOffset    = 1
	flagsOffset    = 2 // 16 bits, all zero
	hopsOffset     = 4
	reservedOffset = 5 // zero
	modeOffset     = 6
	optionsOffset  = 7
	cookieOffset   = 8
)

// The values of the header's fields.
const (
	modeTunnel        = 0
	modeTunnelAndBack = 1
	modeRelayed       = 2
	optionGRO         = 0x01

	controlType = 255 // a control message's Proto; GUE reserves this type for experiments
	deferrable  = 1   // a control message's Mode, if it may wait
)

var be = binary.BigEndian

// A keyring is an immutable list of keys. It sends with the first, and accepts all.
type keyring []clusterkey.Signer

// putHeader writes the header for a packet of an IP version to the start of b.
func (r keyring) putHeader(b []byte, version uint8, src, dst netip.Addr) {
	clear(b[:headerLen])
	b[0] = packetFirstByte
	b[protoOffset] = header.ProtoIPIP
	if version == 6 {
		b[protoOffset] = header.ProtoIPv6
	}
	be.PutUint64(b[cookieOffset:], r[0].Cookie(src, dst))
}

// decap returns the packet inside a datagram, as a slice of it, or nil for a keepalive.
func (r keyring) decap(b []byte, src, dst netip.Addr) (inner []byte, why reason) {
	switch {
	case len(b) < baseLen || len(b) < baseLen+int(b[0]&hlenMask)*4:
		return nil, tooShort
	case !isPacketHeader(b):
		return nil, badHeader
	}
	if why := r.checkCookie(b, src, dst); why != notDropped {
		return nil, why
	}
	if b[hopsOffset] > maxHops {
		return nil, tooManyHops
	}
	if isKeepalive(b) {
		return nil, notDropped
	}
	inner, ok := segment.TrimPadding(b[headerLen:])
	saysIPv6 := b[protoOffset] == header.ProtoIPv6
	if !ok || saysIPv6 != (header.Version(inner) == 6) {
		return nil, badInner
	}
	return inner, notDropped
}

// isPacketHeader reports whether a datagram has the header of a packet or a keepalive, without unknown fields. The
// datagram must be at least as long as its first byte says.
func isPacketHeader(b []byte) bool {
	if b[0] != packetFirstByte || hasReservedBits(b) || b[optionsOffset]&^optionGRO != 0 {
		return false
	}
	return b[protoOffset] == header.ProtoIPIP || b[protoOffset] == header.ProtoIPv6 || isKeepalive(b)
}

func hasReservedBits(b []byte) bool { return be.Uint16(b[flagsOffset:]) != 0 || b[reservedOffset] != 0 }

// checkCookie tries each key, as the BPF datapath does. Except during a key change, the first one fits.
func (r keyring) checkCookie(b []byte, src, dst netip.Addr) reason {
	for _, key := range r {
		if be.Uint64(b[cookieOffset:]) == key.Cookie(src, dst) {
			return notDropped
		}
	}
	return badCookie
}

// putControlHeader writes the header for a control message to the start of b.
// It has no cookie, because any user may be able to read what is sent to the port of a stopped router.
func putControlHeader(b []byte, isDeferrable bool) {
	clear(b[:headerLen])
	b[0] = controlFirstByte
	b[protoOffset] = controlType
	if isDeferrable {
		b[modeOffset] = deferrable
	}
}

// decapControl returns the control message inside a datagram, as a slice of it.
func decapControl(b []byte) (data []byte, why reason) {
	switch {
	case len(b) < headerLen:
		return nil, tooShort
	case !isControl(b) || hasReservedBits(b):
		return nil, badHeader
	case b[hopsOffset] != 0 || b[optionsOffset] != 0 || b[modeOffset] > deferrable:
		return nil, badHeader
	}
	return b[headerLen:], notDropped
}

func isControl(b []byte) bool {
	return len(b) > protoOffset && b[0] == controlFirstByte && b[protoOffset] == controlType
}

func isKeepalive(b []byte) bool { return len(b) == headerLen && b[protoOffset] == header.ProtoNone }

// A reason says why a packet was dropped.
type reason uint8

const (
	notDropped reason = iota

	// When receiving:

	// unknownPeer: the outer source is not a peer's address.
	unknownPeer
	// tooShort: the datagram ends inside a header.
	tooShort
	// badHeader: the GUE header is of an unknown variant, or has fields that this
	// package does not know.
	badHeader
	// tooManyHops: the hop count is above 2.
	tooManyHops
	// badCookie: none of this host's keys gives the datagram's cookie.
	badCookie
	// badInner: the tunnel's content is not a complete IP packet.
	badInner
	// congested: a router marked the datagram, and the packet inside cannot carry the mark.
	congested

	// When sending:

	// noPeer: the packet's Peer is not in the list.
	noPeer
	// malformed: this is not an IP packet, or not a valid GSO packet.
	malformed
	// refusedBySystem: the system did not send the datagram, because of a missing route, a
	// firewall, or its length.
	refusedBySystem

	numReasons
)

var reasonNames = [numReasons]string{
	"", "unknown-peer", "short", "bad-header", "too-many-hops", "bad-cookie", "bad-inner-packet", "congested", "no-peer", "malformed", "refused",
}
