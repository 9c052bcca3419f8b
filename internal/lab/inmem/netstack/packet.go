package netstack

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/gso"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// completeChecksum stores a transport checksum that was left to the device.
func completeChecksum(p *dpr.Packet) {
	if p.GSO.NeedsCsum {
		gso.CompleteChecksum(p.Bytes(), gso.Offloads{NeedsCsum: true, CsumStart: p.GSO.CsumStart, CsumOffset: p.GSO.CsumOffset})
		p.GSO = dpr.GSO{}
	}
}

// isForItself reports whether a packet goes to one of the host's own addresses.
func (h *Host) isForItself(pkt []byte) bool { return h.own[header.Destination(pkt)] }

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
