// Package segment does segmentation and coalescing (GSO and GRO). It splits the engine's GSO packets into the packets that
// they stand for, and joins TCP segments into GSO packets.
//
// A GSO packet is one TCP or UDP packet of up to 64 KiB with a [dpr.GSO] that gives the
// length of its segments. A [Splitter] makes exactly the packets that a network card would
// send. Nothing here allocates or blocks. Do not use a value from two goroutines at once.
package segment

import (
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Offsets of the checksum fields in their headers, in bytes.
const (
	tcpCsumOff = 16
	ip4CsumOff = 10
)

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
