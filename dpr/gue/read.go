package gue

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Read waits for packets from peers, and returns as many as have arrived together. Their From is the sender, and their
// FromMode is the one it gave: Tunnel, TunnelAndBack or Relayed. They may be GSO packets or have partial checksums if
// Config.GRO is set, or if the BPF datapath sent them over a virtual link. Buffers made for [dpr.MaxPacket] bytes hold
// every packet; longer ones are dropped. After Close the error matches os.ErrClosed.
func (u *Uplink) Read(pkts []dpr.Packet) (n int, err error) {
	for n == 0 && len(pkts) > 0 {
		if len(u.unread) == 0 || u.closed.Load() { // a closed socket supplies the error
			u.unread, u.isDrained, err = u.socket.receive()
			if err != nil {
				return 0, u.wrapError("read", err)
			}
		}
		n = u.unpack(pkts)
	}
	for i := range n {
		pkts[i].Drained = u.isDrained && len(u.unread) == 0
	}
	return n, nil
}

// unpack moves packets from the unread bundles to pkts, and returns how many elements it filled.
func (u *Uplink) unpack(pkts []dpr.Packet) (n int) {
	peers := u.peers.Load()
	now := time.Since(u.opened)
	joinable := false // whether further segments may be joined to pkts[n-1]
	for len(u.unread) > 0 {
		m := &u.unread[0]
		from := peers.byAddr[m.addr.Addr().Unmap()]
		datagram := m.first()
		inner, why := u.decapDatagram(datagram, from, m.tos)
		mayJoin := inner != nil && joinable && pkts[n-1].From == from.id && pkts[n-1].FromMode == modeOf(datagram)
		joined := mayJoin && segment.Join(&pkts[n-1], inner)
		switch {
		case inner == nil || joined: // the datagram needs no element of pkts
		case n == len(pkts): // the datagram stays unread
			return n
		case len(pkts[n].Buf) < dpr.Headroom+len(inner):
			why = badInner
		default:
			p := &pkts[n]
			*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: len(inner), From: from.id, FromMode: modeOf(datagram)}
			copy(p.Bytes(), inner)
			p.GSO = offloadOf(inner, m.size)
			joinable = u.gro && !p.GSO.NeedsCsum
			n++
		}
		if why == notDropped && !isControl(datagram) {
			from.noteGRO(datagram[optionsOffset]&optionGRO != 0, now)
		}
		if why != notDropped {
			u.count.dropped[why].Add(1)
		} else if inner != nil {
			u.count.received.Add(1)
			u.sendKeepalive(from, now)
		}
		m.b = m.b[len(datagram):]
		if len(m.b) == 0 {
			u.unread = u.unread[1:]
		}
	}
	return n
}

// first returns the first datagram of a received bundle.
func (m *bundle) first() []byte {
	if m.size == 0 || len(m.b) <= max(m.size, headerLen) {
		return m.b
	}
	// If the BPF datapath sent a UDP GSO packet unsegmented, the size is that of the inner datagrams.
	if inner, _ := segment.TrimPadding(m.b[headerLen:]); headerLen+len(inner) == len(m.b) {
		return m.b
	}
	return m.b[:m.size]
}

func modeOf(datagram []byte) dpr.ForwardingMode {
	switch datagram[modeOffset] {
	case modeTunnel:
		return dpr.Tunnel
	case modeRelayed:
		return dpr.Relayed
	}
	return dpr.TunnelAndBack
}

// decapDatagram returns the packet inside a datagram, which inherits a mark of congestion from the
// outer header (RFC 6040, section 4.2).
func (u *Uplink) decapDatagram(b []byte, from *peer, outerTOS uint8) (inner []byte, why reason) {
	const ce = 0b11 // both bits of ECN: "congestion experienced"
	if from == nil {
		return nil, unknownPeer
	}
	if isControl(b) {
		return nil, u.receiveControl(b, from)
	}
	inner, why = u.ring.Load().decap(b, from.addr.Addr(), u.addr)
	if inner == nil || outerTOS&ce != ce {
		return inner, why
	}
	switch tos := tosOf(inner); {
	case tos&ce == 0: // the sender does not understand ECN
		return nil, congested
	case header.Version(inner) == 6:
		header.IPv6(inner).SetTOS(tos | ce)
	default:
		ip := header.IPv4(inner)
		before := be.Uint16(inner) // the header's first word contains the TOS
		ip.SetTOS(tos | ce)
		ip.SetChecksum(checksum.Update16(ip.Checksum(), before, be.Uint16(inner)))
	}
	return inner, notDropped
}

// offloadOf returns the offloads that are still pending for a packet. udpSize is the segment size that the socket
// reported.
//
// Over a virtual link, such as veth, the BPF datapath's packets pass no network card that would finish them. The socket
// does not report this, but the checksum field then has only the sum of the pseudo-header. If that sum is the right
// checksum by chance, completing it changes nothing.
func offloadOf(b []byte, udpSize int) dpr.GSO {
	var h header.Packet
	if h.Parse(b) != header.OK || h.Fragment {
		return dpr.GSO{}
	}
	if h.Proto != header.ProtoTCP && h.Proto != header.ProtoUDP {
		return dpr.GSO{}
	}
	field, _ := header.ChecksumOffset(h.Proto)
	src, dst := h.Src[:], h.Dst[:]
	if h.Version == 4 { // the addresses are IPv4-mapped
		src, dst = src[12:], dst[12:]
	}
	pseudoSum := checksum.Fold(checksum.Pseudo(src, dst, h.Proto, uint32(h.Len)-uint32(h.L4)))
	if be.Uint16(b[int(h.L4)+field:]) != pseudoSum {
		return dpr.GSO{}
	}
	g := dpr.GSO{NeedsCsum: true, CsumStart: h.L4, CsumOffset: uint16(field)}
	headersLen := h.Len - h.PayloadLen
	switch {
	case h.Proto == header.ProtoUDP && 0 < udpSize && udpSize < h.PayloadLen:
		g.Type = dpr.GSOUDP
		g.HdrLen = uint16(headersLen)
		g.Size = uint16(udpSize)
	case h.Proto == header.ProtoTCP && h.Len > header.IPv6MinMTU && h.TCPFlags&header.SYN == 0:
		// The sender's segment size is lost. Segments of IPv6's minimum MTU fit nearly every path.
		g.Size = uint16(header.IPv6MinMTU - headersLen)
		g.HdrLen = uint16(headersLen)
		g.Type = dpr.GSOTCP4
		if h.Version == 6 {
			g.Type = dpr.GSOTCP6
		}
	}
	return g
}
