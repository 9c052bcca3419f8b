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

	modeOffset        = 6
	modeTunnelAndBack = 1
	modeRelayed       = 2
	optionsOffset     = 7
	optionGRO         = 0x01

	controlFirstByte = 0x20 | privateLen/4 // the flag C, and the header's length
	controlType      = 255                 // for experiments
	deferrable       = 1                   // at modeOffset
)

var be = binary.BigEndian

// A keyring is an immutable list of keys. It sends with the first, and accepts all.
type keyring []clusterkey.Signer

// putHeader writes the header for a packet of an IP version to the start of b.
func (r keyring) putHeader(b []byte, version uint8, src, dst netip.Addr) {
	clear(b[:headerLen])
	b[0], b[1] = privateLen/4, header.ProtoIPIP
	if version == 6 {
		b[1] = header.ProtoIPv6
	}
	be.PutUint64(b[8:], r[0].Cookie(src, dst))
}

// decap returns the packet inside a datagram, as a slice of it, or nil for a keepalive.
func (r keyring) decap(b []byte, src, dst netip.Addr) (inner []byte, why reason) {
	switch {
	case len(b) < baseLen || len(b) < baseLen+int(b[0]&hlenMask)*4:
		return nil, tooShort
	case b[0] != privateLen/4 || b[1] != header.ProtoIPIP && b[1] != header.ProtoIPv6 && !isKeepalive(b) || b[2]|b[3]|b[5]|b[optionsOffset]&^optionGRO != 0:
		return nil, badHeader
	}
	if why := r.checkCookie(b, src, dst); why != notDropped {
		return nil, why
	}
	if b[4] > maxHops {
		return nil, tooManyHops
	}
	if isKeepalive(b) {
		return nil, notDropped
	}
	inner, ok := segment.TrimPadding(b[headerLen:])
	if !ok || (b[1] == header.ProtoIPv6) != (header.Version(inner) == 6) {
		return nil, badInner
	}
	return inner, notDropped
}

// checkCookie tries each key, as the BPF datapath does. Except during a key change, the first one fits.
func (r keyring) checkCookie(b []byte, src, dst netip.Addr) reason {
	for _, key := range r {
		if be.Uint64(b[8:]) == key.Cookie(src, dst) {
			return notDropped
		}
	}
	return badCookie
}

// putControlHeader writes the header for a control message to the start of b.
// It has no cookie, because any user can read what is sent to the port of a stopped router.
func putControlHeader(b []byte, isDeferrable bool) {
	clear(b[:headerLen])
	b[0] = controlFirstByte
	b[1] = controlType
	if isDeferrable {
		b[modeOffset] = deferrable
	}
}

// decapControl returns the control message inside a datagram, as a slice of it.
func decapControl(b []byte) (data []byte, why reason) {
	switch {
	case len(b) < headerLen:
		return nil, tooShort
	case !isControl(b) || b[2]|b[3]|b[4]|b[5]|b[optionsOffset] != 0 || b[modeOffset] > deferrable:
		return nil, badHeader
	}
	return b[headerLen:], notDropped
}

func isControl(b []byte) bool { return len(b) > 1 && b[0] == controlFirstByte && b[1] == controlType }

func isKeepalive(b []byte) bool { return len(b) == headerLen && b[1] == header.ProtoNone }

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
