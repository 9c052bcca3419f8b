package netstack

import (
	"encoding/binary"
	"net/netip"

	"gvisor.dev/gvisor/pkg/tcpip/checksum"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// destination returns the destination address of an IP packet, or the zero Addr if b is not
// one.
func destination(b []byte) netip.Addr {
	switch {
	case len(b) >= header.IPv4Len && b[0]>>4 == 4:
		return netip.AddrFrom4([4]byte(b[16:]))
	case len(b) >= header.IPv6Len && b[0]>>4 == 6:
		return netip.AddrFrom16([16]byte(b[24:]))
	}
	return netip.Addr{}
}

// udpChecksum is the offset of the checksum in a UDP header, in bytes.
const udpChecksum = 6

// completeChecksum stores a transport checksum that was left to the device.
func completeChecksum(p *dpr.Packet) {
	if !p.GSO.NeedsCsum {
		return
	}
	b := p.Bytes()
	start, at := int(p.GSO.CsumStart), int(p.GSO.CsumStart)+int(p.GSO.CsumOffset)
	if at+2 <= len(b) {
		// The field holds the sum of the pseudo-header, so this sum includes it.
		sum := ^checksum.Checksum(b[start:], 0)
		if sum == 0 && p.GSO.CsumOffset == udpChecksum {
			sum = 0xffff // RFC 768: 0 means that there is no checksum
		}
		binary.BigEndian.PutUint16(b[at:], sum)
	}
	p.GSO = dpr.GSO{}
}

// portOf returns a packet's protocol, and its destination port or, if it is leaving, its source port.
func portOf(b []byte, leaving bool) (dpr.Proto, uint16) {
	var h header.Packet
	if h.Parse(b) != header.OK {
		return 0, 0
	}
	if leaving {
		return dpr.Proto(h.Proto), h.SrcPort
	}
	return dpr.Proto(h.Proto), h.DstPort
}
