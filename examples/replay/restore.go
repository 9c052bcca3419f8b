package main

// A capture is not the wire. Its snapshot length cuts packets off. And on a host's own interface it has packets before
// the network card has completed and split them, or after the card has joined them. This file undoes that, so that the
// engine judges what a router would get.

import (
	"encoding/binary"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// The reasons for which restorePacket skips a packet.
const (
	headersCutOff = "the snapshot length has cut off the headers: record with -s 128 or more"
	tooLong       = "longer than 65,535 bytes, as with BIG TCP"
)

// restorePacket returns a packet as it was meant to be sent, or else why it is skipped. Zeros take the place of its
// missing last bytes. A packet that is malformed in other ways stays so, for the engine to judge.
func restorePacket(captured []byte, missing int) (pkt []byte, whySkipped string) {
	if missing > dpr.MaxPacket-len(captured) {
		return nil, tooLong
	}
	pkt = append(captured, make([]byte, missing)...)
	restoreIPv4Header(pkt)
	var h header.Packet
	isValid := h.Parse(pkt) == header.OK
	if missing > 0 && !(isValid && neededLen(&h) <= len(captured)) {
		return nil, headersCutOff
	}
	if !isValid || h.Fragment {
		return pkt, ""
	}
	if lacksEnd := len(captured) < h.Len; lacksEnd || hasPartialChecksum(pkt, &h) {
		header.PutChecksum(pkt[h.L4:h.Len], h.Proto, &h.Src, &h.Dst)
	}
	return pkt, ""
}

// restoreIPv4Header fills in the length and the checksum, if the sender has left them to its network card.
func restoreIPv4Header(pkt []byte) {
	if len(pkt) < header.IPv4Len || header.Version(pkt) != 4 {
		return
	}
	ip := header.IPv4(pkt)
	if ip.HeaderLen() < header.IPv4Len || ip.HeaderLen() > len(pkt) {
		return
	}
	lacksLength := ip.TotalLen() == 0
	if lacksLength {
		ip.SetTotalLen(len(pkt))
	}
	if lacksLength || ip.Checksum() == 0 {
		ip.ComputeChecksum()
	}
}

// neededLen returns how much of a packet the engine cannot do without. It can do without TCP's options.
func neededLen(h *header.Packet) int {
	headers := h.Len - h.PayloadLen
	return min(headers, int(h.L4)+header.TCPLen)
}

// hasPartialChecksum reports whether a packet's checksum covers only its pseudo-header, and waits for a network card.
func hasPartialChecksum(pkt []byte, h *header.Packet) bool {
	offset, hasChecksum := header.ChecksumOffset(h.Proto)
	if !hasChecksum {
		return false
	}
	partial := checksum.Fold(checksum.Pseudo(h.Src[:], h.Dst[:], h.Proto, uint32(h.Len)-uint32(h.L4)))
	return binary.BigEndian.Uint16(pkt[int(h.L4)+offset:]) == partial
}

// gsoOf describes a TCP packet that is too long for a tunnel over a network with the MTU. It stands for segments that
// fit: either a card has joined it from these, or the client would have sent these, since a router lowers the MSS.
func gsoOf(pkt []byte, mtu int) dpr.GSO {
	var h header.Packet
	if h.Parse(pkt) != header.OK || h.Proto != header.ProtoTCP || h.Fragment {
		return dpr.GSO{}
	}
	const isTunnelIPv6 = false
	headers := h.Len - h.PayloadLen
	size := mtu - header.TunnelOverhead(isTunnelIPv6) - headers
	if size <= 0 || h.PayloadLen <= size {
		return dpr.GSO{}
	}
	g := dpr.GSO{Type: dpr.GSOTCP4, HdrLen: uint16(headers), Size: uint16(size)}
	if h.Version == 6 {
		g.Type = dpr.GSOTCP6
	}
	return g
}
