// Package segment splits GSO packets into the packets that they stand for, and completes
// checksums that were left to the hardware.
//
// A GSO packet is one TCP or UDP packet of up to 64 KiB with a [dpr.GSO] that gives the
// length of its segments. A [Splitter] makes exactly the packets that a network card would
// send. Nothing here allocates or blocks. Do not use a value from two goroutines at once.
package segment

import (
	"encoding/binary"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Offsets of the checksum fields in their headers, in bytes.
const (
	tcpCsumOff = 16
	udpCsumOff = 6
	ip4CsumOff = 10
)

var be = binary.BigEndian

// TrimPadding returns the IP packet at the front of b without trailing bytes, such as the padding
// of a short Ethernet frame. ok is false if there is no IP packet, or if it is shorter than
// its header says: such a packet must not be sent on.
func TrimPadding(b []byte) (packet []byte, ok bool) {
	n := 0
	switch {
	case len(b) >= header.IPv4Len && header.Version(b) == 4:
		n = header.IPv4(b).TotalLen()
	case len(b) >= header.IPv6Len && header.Version(b) == 6:
		n = header.IPv6Len + header.IPv6(b).PayloadLen()
	}
	if n < header.IPv4Len || n > len(b) {
		return nil, false
	}
	return b[:n], true
}

// CompleteChecksum computes the transport checksum of an ordinary packet whose GSO says that it is
// partial, and clears that flag. A packet without the flag is left alone. It returns
// false, and changes nothing, if the checksum would be outside the packet or p is a
// GSO packet.
func CompleteChecksum(p *dpr.Packet) bool {
	if p.GSO.Type != dpr.GSONone {
		return false
	}
	if !p.GSO.NeedsCsum {
		return true
	}
	b := p.Bytes()
	start := int(p.GSO.CsumStart)
	field := start + int(p.GSO.CsumOffset)
	if field+2 > len(b) {
		return false
	}
	sum := ^checksum.Fold(checksum.Sum(b[start:], 0))
	if p.GSO.CsumOffset == udpCsumOff {
		sum = checksum.NonZero(sum)
	}
	be.PutUint16(b[field:], sum)
	p.GSO = dpr.GSO{}
	return true
}
