package gue

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Read waits for packets from peers, and returns as many as have arrived together. Their Peer is the sender, and their
// Mode is the one it gave: Tunnel, TunnelAndBack or Relayed. They may be GSO packets or have partial checksums if
// Config.GRO is set, or if the BPF datapath sent them over a virtual link. Buffers made for [dpr.MaxPacket] bytes hold
// every packet; longer ones are dropped. After Close the error matches os.ErrClosed.
func (u *Uplink) Read(pkts []dpr.Packet) (n int, err error) {
	for n == 0 && len(pkts) > 0 {
		if len(u.unread) == 0 || u.closed.Load() {
			if u.unread, err = u.socket.receive(); err != nil {
				return 0, u.wrapError("read", err)
			}
		}
		n = u.unpack(pkts)
	}
	return n, nil
}

// unpack moves packets from the unread messages to pkts, and returns how many elements it filled.
func (u *Uplink) unpack(pkts []dpr.Packet) (n int) {
	peers, now := u.peers.Load(), time.Since(u.opened)
	joinable := false // whether pkts[n-1] came as ordinary packets
	for len(u.unread) > 0 {
		m := &u.unread[0]
		from, datagram := peers.byAddr[m.addr.Addr().Unmap()], m.first()
		inner, why := u.decapDatagram(datagram, from, m.tos)
		switch {
		case inner == nil:
		case joinable && pkts[n-1].Peer == from.id && pkts[n-1].Mode == modeOf(datagram) && segment.Join(&pkts[n-1], inner):
		case n == len(pkts):
			return n
		case len(pkts[n].Buf) < dpr.Headroom+len(inner):
			why = badInner
		default:
			p := &pkts[n]
			*p = dpr.Packet{Buf: p.Buf, Off: dpr.Headroom, Len: len(inner), Peer: from.id, Mode: modeOf(datagram)}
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

// first returns the first datagram of a received message.
func (m *message) first() []byte {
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
	case 0:
		return dpr.Tunnel
	case modeRelayed:
		return dpr.Relayed
	}
	return dpr.TunnelAndBack
}

// decapDatagram returns the packet inside a datagram, which inherits a mark of congestion from the
// outer header (RFC 6040, section 4.2).
func (u *Uplink) decapDatagram(b []byte, from *peer, outerTOS uint8) (inner []byte, why reason) {
	const ce = 3 // both bits of ECN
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
	case tos&ce == 0:
		return nil, congested
	case header.Version(inner) == 6:
		header.IPv6(inner).SetTOS(tos | ce)
	default:
		ip, before := header.IPv4(inner), be.Uint16(inner)
		ip.SetTOS(tos | ce)
		ip.SetChecksum(checksum.Update16(ip.Checksum(), before, be.Uint16(inner)))
	}
	return inner, notDropped
}

// offloadOf returns the offloads that are still pending for a packet. Over a virtual link, such as veth, what the BPF
// datapath sends passes no network card, and the socket does not report that. It shows in a checksum field that has
// only the sum of the pseudo-header. If that is the right checksum by chance, completing it changes nothing. udpSize
// is the segment size that the socket reported.
func offloadOf(b []byte, udpSize int) dpr.GSO {
	var h header.Packet
	if h.Parse(b) != header.OK || h.Fragment || h.Proto != header.ProtoTCP && h.Proto != header.ProtoUDP {
		return dpr.GSO{}
	}
	field, _ := header.ChecksumOffset(h.Proto)
	src, dst := h.Src[:], h.Dst[:]
	if h.Version == 4 {
		src, dst = src[12:], dst[12:]
	}
	if be.Uint16(b[int(h.L4)+field:]) != checksum.Fold(checksum.Pseudo(src, dst, h.Proto, uint32(h.Len)-uint32(h.L4))) {
		return dpr.GSO{}
	}
	g := dpr.GSO{NeedsCsum: true, CsumStart: h.L4, CsumOffset: uint16(field)}
	switch hdr := h.Len - h.PayloadLen; {
	case h.Proto == header.ProtoUDP && 0 < udpSize && udpSize < h.PayloadLen:
		g.Type, g.HdrLen, g.Size = dpr.GSOUDP, uint16(hdr), uint16(udpSize)
	case h.Proto == header.ProtoTCP && h.Len > header.IPv6MinMTU && h.TCPFlags&header.SYN == 0:
		// The sender's segment size is lost. This one fits nearly every path.
		g.Type, g.HdrLen, g.Size = dpr.GSOTCP4, uint16(hdr), uint16(header.IPv6MinMTU-hdr)
		if h.Version == 6 {
			g.Type = dpr.GSOTCP6
		}
	}
	return g
}
