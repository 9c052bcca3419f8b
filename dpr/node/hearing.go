package node

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/internal/header"
)

// port returns the source port of the nth probe. A port is reused only after more than two minutes, when
// firewalls on the path have forgotten it.
func (t *try) port(n uint32) uint16 {
	return hostnet.ProbePort + uint16(n<<2|uint32(t.way))%hostnet.ProbePorts
}

// packet returns a probe segment from the given port.
func (x *path) packet(t *try, port uint16, flags uint8, seq uint32) probe {
	p := bare(netip.AddrPortFrom(x.from, port), x.key.dialled, flags, seq)
	p.Peer, p.Verdict = x.peer, dpr.Forward
	return probe{Packet: p, way: t.way}
}

// bare returns a TCP segment without data.
func bare(from, to netip.AddrPort, flags uint8, seq uint32) dpr.Packet {
	ip := header.IPv4Len
	if to.Addr().Is6() {
		ip = header.IPv6Len
	}
	p := dpr.Packet{Buf: make([]byte, dpr.Headroom+ip+header.TCPLen), Off: dpr.Headroom, Len: ip + header.TCPLen}
	src, dst := header.Addr(from.Addr().As16()), header.Addr(to.Addr().As16())
	b := p.Bytes()
	header.PutTCP(b[ip:], &header.TCPFields{SrcPort: from.Port(), DstPort: to.Port(), Seq: seq, Flags: flags, Window: 1024})
	header.PutChecksum(b[ip:], header.ProtoTCP, &src, &dst)
	const ttl = 64
	if to.Addr().Is6() {
		header.PutIPv6(b, &header.IPv6Fields{PayloadLen: header.TCPLen, NextHeader: header.ProtoTCP, HopLimit: ttl, Src: src, Dst: dst})
	} else {
		header.PutIPv4(b, &header.IPv4Fields{TotalLen: len(b), DF: true, TTL: ttl, Protocol: header.ProtoTCP, Src: src, Dst: dst})
	}
	return p
}

// A hearing is a device that filters out the answers to probes.
type hearing struct {
	dpr.Device
	node *Node
}

// Read implements dpr.Device.
func (h hearing) Read(pkts []dpr.Packet) (int, error) {
	for {
		n, err := h.Device.Read(pkts)
		rest := 0
		for i := range pkts[:n] {
			if !h.node.heard(&pkts[i]) {
				pkts[rest], pkts[i] = pkts[i], pkts[rest]
				rest++
			}
		}
		if rest > 0 || err != nil {
			return rest, err
		}
	}
}

// heard consumes p if it answers a probe, and reports whether it did. Answers come from this host's own
// address, which tells them apart from client packets for a service on a probe port.
func (n *Node) heard(p *dpr.Packet) bool {
	var h header.Packet
	if h.Parse(p.Bytes()) != header.OK || h.Proto != header.ProtoTCP || !hostnet.IsProbe(h.DstPort) || !n.current.Load().dialledAt(h.Source().Addr()) {
		return false
	}
	if end := n.prober.answered(&h, n.logPath); end != nil {
		n.send(end)
	}
	return true
}

// answered records the answer to a probe. If that left a half-open connection on the peer, it returns
// the reset that closes it.
func (p *prober) answered(h *header.Packet, log func(*path)) (end *probe) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x := p.bySeq[h.Ack-1]
	if x == nil {
		return nil
	}
	t := &x.tries[slices.IndexFunc(x.tries, func(t try) bool { return t.seq == h.Ack-1 })]
	if h.Source() != x.key.dialled || h.Destination().Addr() != x.from {
		return nil
	}
	flags := h.TCPFlags & (header.SYN | header.ACK | header.RST)
	switch flags {
	case header.SYN | header.ACK:
		reset := x.packet(t, h.DstPort, header.RST, t.seq+1)
		end = &reset
	case header.RST | header.ACK:
	default:
		return nil
	}
	if t == x.used {
		x.lost &= x.lost - 1 // clears the most recent loss
	}
	t.open, t.ok = 0, true
	x.refused = end == nil && !x.lenient
	p.judge(x, log)
	return end
}
