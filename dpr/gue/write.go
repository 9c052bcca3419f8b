package gue

import (
	"cmp"
	"os"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/packet/header"
)

const (
	// sendBatch is the most messages in one system call, and sendBytes the room for them.
	sendBatch = 64
	sendBytes = 128 << 10

	// Linux's limits for one message with UDP GSO.
	maxGSOSegments = 64
	maxGSOBytes    = dpr.MaxPacket - header.IPv6Len - header.UDPLen
)

// An outbox collects the datagrams of one Write.
type outbox struct {
	split       segment.Splitter
	buf         []byte
	msgs        []message
	packetIndex [sendBatch]int // the index of each message's packet

	refused     int // how many packets had a message that failed
	lastRefused int // the index of the last one
}

// Write sends each packet to its Peer, with any padding that follows the IP packet, and GSO packets as their segments.
// If a packet's Mode is TunnelAndBack or Relayed, the peer is to send the replies through the tunnel. Write may wait
// for room in the socket's buffer. The only error matches os.ErrClosed.
func (u *Uplink) Write(pkts []dpr.Packet) (sent int, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.out.refused, u.out.lastRefused = 0, -1
	peers, now := u.peers.Load(), time.Since(u.opened)
	for i := range pkts {
		if why := u.queuePacket(&pkts[i], i, peers.byID[pkts[i].Peer], now); why == notDropped {
			sent++
		} else {
			u.count.dropped[why].Add(1)
		}
	}
	u.flush()
	sent -= u.out.refused
	if u.closed.Load() {
		return sent, u.wrapError("write", os.ErrClosed)
	}
	u.count.dropped[refusedBySystem].Add(uint64(u.out.refused))
	return sent, nil
}

// queuePacket puts the datagrams of the packet with an index into the outbox.
func (u *Uplink) queuePacket(p *dpr.Packet, index int, to *peer, now time.Duration) reason {
	if to == nil {
		return noPeer
	}
	o, whole := &u.out, *p
	b, ok := segment.TrimPadding(p.Bytes())
	whole.Len = len(b)
	if !ok || p.Len > dpr.MaxPacket || !o.split.Start(&whole) {
		return malformed
	}
	var padding []byte
	if p.GSO.Type == dpr.GSONone {
		padding = p.Bytes()[len(b):]
	}
	var head [headerLen]byte
	u.ring.Load().putHeader(head[:], header.Version(b), u.addr, to.addr.Addr())
	switch p.Mode {
	case dpr.TunnelAndBack:
		head[modeOffset] = modeTunnelAndBack
	case dpr.Relayed:
		head[modeOffset] = modeRelayed
	}
	if u.gro {
		head[optionsOffset] = optionGRO
	}
	// What exceeds the MTU is an IPv6 packet of up to 1280 bytes, or a GSO packet whose datagrams allow fragments.
	if fragments := len(padding) == 0 && o.split.MaxLen() > to.mtu; u.ignoresICMP && fragments != u.fragments {
		u.flush()
		u.socket.allowFragments(fragments)
		u.fragments = fragments
	}
	to.noteSent(now)
	size, perMessage := headerLen+o.split.MaxLen()+len(padding), 1
	if to.takesGSO(now) {
		perMessage = max(1, min(maxGSOSegments, maxGSOBytes/size))
	}
	for o.split.Left() > 0 {
		n := min(perMessage, o.split.Left())
		if len(o.msgs) == sendBatch || len(o.buf)+n*size > cap(o.buf) {
			u.flush()
		}
		start := len(o.buf)
		for range n {
			o.buf = append(o.buf, head[:]...)
			hdr, payload := o.split.Segment(o.buf[len(o.buf):cap(o.buf)])
			o.buf = append(append(o.buf[:len(o.buf)+len(hdr)], payload...), padding...)
		}
		m := message{b: o.buf[start:], addr: to.addr, tos: tosOf(b)}
		if n > 1 {
			m.size = size
		}
		o.packetIndex[len(o.msgs)] = index
		o.msgs = append(o.msgs, m)
	}
	return notDropped
}

// sendKeepalive offers GRO to a peer that gets nothing else from this host, such as an entry host without a server.
// Only peers that offer it themselves understand that.
func (u *Uplink) sendKeepalive(to *peer, now time.Duration) {
	if !u.gro || int64(now) < to.keepaliveAt.Load() || !to.takesGSO(now) {
		return
	}
	to.noteSent(now)
	head := make([]byte, headerLen)
	u.ring.Load().putHeader(head, 0, u.addr, to.addr.Addr())
	head[1], head[optionsOffset] = header.ProtoNone, optionGRO
	u.mu.Lock()
	defer u.mu.Unlock()
	u.socket.send([]message{{b: head, addr: to.addr}}) // if it is lost, the peer is only slower
}

func (u *Uplink) flush() {
	o := &u.out
	for at := 0; at < len(o.msgs); {
		n := u.socket.send(o.msgs[at:])
		for _, m := range o.msgs[at : at+n] {
			u.count.sent.Add(uint64(1 + (len(m.b)-1)/cmp.Or(m.size, len(m.b))))
		}
		if n == 0 && o.packetIndex[at] != o.lastRefused {
			o.refused++
			o.lastRefused = o.packetIndex[at]
		}
		at += max(n, 1)
	}
	o.buf, o.msgs = o.buf[:0], o.msgs[:0]
}

// tosOf returns the DSCP and ECN of an IP packet.
func tosOf(b []byte) uint8 {
	if header.Version(b) == 6 {
		return header.IPv6(b).TOS()
	}
	return header.IPv4(b).TOS()
}
