package gue

import (
	"os"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow/batchsize"
	"github.com/carom-dpr/carom/internal/linux/segment"
	"github.com/carom-dpr/carom/internal/packet/header"
)

const (
	// sendBatch is the most bundles in one system call, and sendBytes the room for them.
	sendBatch = 64*batchsize.Normal + 2*batchsize.Tiny
	sendBytes = 128 << 10

	// Linux's limits for one bundle with UDP GSO.
	maxGSOSegments = 64
	maxGSOBytes    = dpr.MaxPacket - header.IPv6Len - header.UDPLen
)

// An outbox collects the datagrams of one Write.
type outbox struct {
	split       segment.Splitter
	buf         []byte
	msgs        []bundle
	packetIndex [sendBatch]int // the index of each bundle's packet

	refused     int // how many packets had a bundle that failed
	lastRefused int // the index of the last such packet, or -1
}

// Write sends each packet to its Peer, with any padding that follows the IP packet, and GSO packets as their segments.
// If a packet's Mode is TunnelAndBack or Relayed, the peer is to send the replies through the tunnel. Write may wait
// for room in the socket's buffer. The only error matches os.ErrClosed.
func (u *Uplink) Write(pkts []dpr.Packet) (sent int, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.out.refused = 0
	u.out.lastRefused = -1
	peers := u.peers.Load()
	now := time.Since(u.opened)
	for i := range pkts {
		p := &pkts[i]
		if why := u.queuePacket(p, i, peers.byID[p.Peer], now); why == notDropped {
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

// queuePacket puts a packet's datagrams into the outbox. index is the packet's position in the batch of Write.
func (u *Uplink) queuePacket(p *dpr.Packet, index int, to *peer, now time.Duration) reason {
	if to == nil {
		return noPeer
	}
	out := &u.out
	whole := *p
	b, ok := segment.TrimPadding(p.Bytes())
	whole.Len = len(b)
	if !ok || p.Len > dpr.MaxPacket || !out.split.Start(&whole) {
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
	// Only two kinds of packet exceed the MTU here: IPv6 packets of up to 1280 bytes, and UDP datagrams that the engine
	// leaves whole. A padded packet is a probe, and must arrive whole or not at all.
	fragments := len(padding) == 0 && out.split.MaxLen() > to.mtu
	if u.ignoresICMP && fragments != u.fragments {
		u.flush()
		u.socket.allowFragments(fragments)
		u.fragments = fragments
	}
	to.noteSent(now)
	size := headerLen + out.split.MaxLen() + len(padding)
	perMessage := 1
	if to.takesGSO(now) {
		perMessage = max(1, min(maxGSOSegments, maxGSOBytes/size))
	}
	for out.split.Left() > 0 {
		n := min(perMessage, out.split.Left())
		if len(out.msgs) == sendBatch || len(out.buf)+n*size > cap(out.buf) {
			u.flush()
		}
		start := len(out.buf)
		for range n {
			out.buf = append(out.buf, head[:]...)
			hdr, payload := out.split.Segment(out.buf[len(out.buf):cap(out.buf)])
			out.buf = out.buf[:len(out.buf)+len(hdr)] // Segment has written the headers in place
			out.buf = append(out.buf, payload...)
			out.buf = append(out.buf, padding...)
		}
		m := bundle{b: out.buf[start:], addr: to.addr, tos: tosOf(b)}
		if n > 1 {
			m.size = size
		}
		out.packetIndex[len(out.msgs)] = index
		out.msgs = append(out.msgs, m)
	}
	return notDropped
}

// sendKeepalive offers GRO to a peer that gets nothing else from this host, such as an entry host without a server.
// Only peers that offer GRO themselves understand a keepalive.
func (u *Uplink) sendKeepalive(to *peer, now time.Duration) {
	if !u.gro || int64(now) < to.keepaliveAt.Load() || !to.takesGSO(now) {
		return
	}
	to.noteSent(now)
	head := make([]byte, headerLen)
	u.ring.Load().putHeader(head, 0, u.addr, to.addr.Addr())
	head[protoOffset] = header.ProtoNone
	head[optionsOffset] = optionGRO
	u.mu.Lock()
	defer u.mu.Unlock()
	u.socket.send([]bundle{{b: head, addr: to.addr}}) // if it is lost, the peer is only slower
}

// flush sends the outbox's bundles, and skips those that fail.
func (u *Uplink) flush() {
	out := &u.out
	for at := 0; at < len(out.msgs); {
		n := u.socket.send(out.msgs[at:])
		for _, m := range out.msgs[at : at+n] {
			u.count.sent.Add(uint64(m.countDatagrams()))
		}
		if n == 0 && out.packetIndex[at] != out.lastRefused {
			out.refused++
			out.lastRefused = out.packetIndex[at]
		}
		at += max(n, 1)
	}
	out.buf = out.buf[:0]
	out.msgs = out.msgs[:0]
}

// tosOf returns the DSCP and ECN of an IP packet.
func tosOf(b []byte) uint8 {
	if header.Version(b) == 6 {
		return header.IPv6(b).TOS()
	}
	return header.IPv4(b).TOS()
}
