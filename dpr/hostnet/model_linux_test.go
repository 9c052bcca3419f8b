package hostnet

import (
	"cmp"
	"encoding/binary"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/checksum"
	"github.com/carom-dpr/carom/internal/header"
	"github.com/carom-dpr/carom/internal/probeport"
)

// A glance is what the datapath needs to know about a packet, read in the simplest way.
type glance struct {
	b                  []byte
	is4                bool
	proto              uint8
	from, to           netip.AddrPort // for an ICMP error: the ends of the quoted packet, swapped
	l4                 int
	quote              int // where the quoted packet begins, or 0
	ports              int // where its ports are
	fragment           bool
	later              bool // a fragment, but not the first one
	rst, syn, ack, end bool // from the packet's own TCP header
	seq                uint32
}

var be = binary.BigEndian

// look fails if the bytes are not an IP packet with everything that identifies a flow.
func look(b []byte, is4 bool) (g glance, ok bool) {
	g = glance{b: b, is4: is4}
	if is4 {
		return g, g.look4()
	}
	return g, g.look6()
}

func addrAt(b []byte, size int) netip.Addr {
	a, _ := netip.AddrFromSlice(b[:size])
	return a
}

func (g *glance) look4() bool {
	b := g.b
	if len(b) < 20 || b[0]&15 < 5 {
		return false
	}
	g.from, g.to = netip.AddrPortFrom(addrAt(b[12:], 4), 0), netip.AddrPortFrom(addrAt(b[16:], 4), 0)
	g.proto, g.l4 = b[9], int(b[0]&15)*4
	g.fragment, g.later = be.Uint16(b[6:])&0x3fff != 0, be.Uint16(b[6:])&0x1fff != 0
	return g.transport(header.ProtoICMP)
}

func (g *glance) look6() bool {
	b := g.b
	if len(b) < 40 {
		return false
	}
	g.from, g.to = netip.AddrPortFrom(addrAt(b[8:], 16), 0), netip.AddrPortFrom(addrAt(b[24:], 16), 0)
	g.proto, g.l4 = b[6], 40
	for range 4 {
		if g.proto != header.ProtoHopByHop && g.proto != header.ProtoDestOpts {
			break
		}
		if !g.skip() {
			return false
		}
	}
	if g.proto == header.ProtoFragment {
		if len(b) < g.l4+8 {
			return false
		}
		g.fragment, g.later = true, be.Uint16(b[g.l4+2:])&0xfff8 != 0
		g.proto, g.l4 = b[g.l4], g.l4+8
		if g.proto == header.ProtoDestOpts && !g.later && !g.skip() {
			return false
		}
	}
	return g.transport(header.ProtoICMPv6)
}

// skip skips an extension header.
func (g *glance) skip() bool {
	if len(g.b) < g.l4+2 {
		return false
	}
	g.proto, g.l4 = g.b[g.l4], g.l4+8+8*int(g.b[g.l4+1])
	return true
}

func (g *glance) transport(icmp uint8) bool {
	if g.later {
		return true
	}
	l4 := g.b[min(g.l4, len(g.b)):]
	switch {
	case g.proto == icmp:
		return len(l4) >= 8 && g.quoted(l4[0])
	case g.proto == header.ProtoTCP && len(l4) >= 20:
		g.end, g.rst, g.syn, g.ack = l4[13]&5 != 0, l4[13]&4 != 0, l4[13]&2 != 0, l4[13]&16 != 0
		g.seq = be.Uint32(l4[4:])
	case g.proto != header.ProtoUDP || len(l4) < 8:
		return false
	}
	g.from = netip.AddrPortFrom(g.from.Addr(), be.Uint16(l4))
	g.to = netip.AddrPortFrom(g.to.Addr(), be.Uint16(l4[2:]))
	return true
}

// quoted reads the ends of the packet that an ICMP error quotes.
func (g *glance) quoted(kind uint8) bool {
	if g.is4 && kind != 3 && kind != 11 && kind != 12 || !g.is4 && kind >= 128 {
		return false
	}
	g.quote = g.l4 + 8
	b := g.b[g.quote:]
	length, source, size := g.is4Offset(20, 40), g.is4Offset(12, 8), g.is4Offset(4, 16)
	if len(b) < length || b[0]>>4 != uint8(g.is4Offset(4, 6)) || g.is4 && b[0]&15 < 5 {
		return false
	}
	g.to = netip.AddrPortFrom(addrAt(b[source:], size), 0)
	g.from = netip.AddrPortFrom(addrAt(b[source+size:], size), 0)
	g.proto = b[g.is4Offset(9, 6)]
	later := g.is4 && be.Uint16(b[6:])&0x1fff != 0
	if g.is4 {
		length = int(b[0]&15) * 4
	} else if g.proto == header.ProtoFragment && len(b) >= 48 {
		later, g.proto, length = be.Uint16(b[42:])&0xfff8 != 0, b[40], 48
	}
	if later {
		return false
	}
	g.ports = g.quote + length
	if g.proto != header.ProtoTCP && g.proto != header.ProtoUDP || len(g.b) < g.ports+4 {
		return false
	}
	g.to = netip.AddrPortFrom(g.to.Addr(), be.Uint16(g.b[g.ports:]))
	g.from = netip.AddrPortFrom(g.from.Addr(), be.Uint16(g.b[g.ports+2:]))
	return true
}

// A model says what the datapath of a kernel does if a peer serves all flows of one client.
type model struct {
	*kernel
	client netip.Addr
	peer   dpr.PeerID
}

// isService tells whether a UDP or TCP port is a service's on this host.
func isService(proto uint8, port uint16) bool {
	return proto == header.ProtoTCP && port == 80 || proto == header.ProtoUDP && 1000 <= port && port < 1010
}

// isProbe tells whether a client is probing paths. It uses a port for probes, and its
// address is one at which its host is dialled, or its node address.
func isProbe(proto uint8, client netip.AddrPort, dialled, node netip.Addr) bool {
	return proto == header.ProtoTCP && probeport.Is(client.Port()) && (client.Addr() == dialled || client.Addr() == node)
}

// forService tells whether the packet may be for a service. The port of a fragment is
// unknown.
func (g *glance) forService() bool {
	if g.fragment {
		return g.proto == header.ProtoTCP || g.proto == header.ProtoUDP || !g.is4 && g.proto == header.ProtoDestOpts
	}
	return isService(g.proto, g.to.Port())
}

func (m *model) ingress(b []byte, is4 bool) (verdict string, out []byte) {
	g, ok := look(b, is4)
	node := m.cfg.Node
	switch {
	case !ok:
		return "pass, not service", b
	case g.proto == header.ProtoUDP && g.quote == 0 && !g.fragment && g.to == node:
		return m.disclose(&g)
	case g.proto == header.ProtoUDP && g.quote != 0 && g.from.Port() == node.Port() && g.to.Addr() == node.Addr():
		return "pass", g.learned(node.Port())
	case slices.Contains(addrs(m.host), g.to.Addr()) && g.forService():
		return m.entered(&g)
	}
	if m.owner(g.to.Addr()) != 0 {
		return m.serve(&g)
	}
	if m.answersProbe(&g) {
		return "redirect, not service", b
	}
	return "pass, not service", b
}

// learned returns the error with the port of the socket that gets it.
func (g *glance) learned(port uint16) []byte {
	b := slices.Clone(g.b)
	be.PutUint16(b[g.ports:], port)
	sum := b[g.l4+2:]
	be.PutUint16(sum, checksum.Update(be.Uint16(sum), g.b[g.ports:g.ports+4], b[g.ports:g.ports+4]))
	return b
}

// owner returns the peer that has the address.
func (m *model) owner(a netip.Addr) dpr.PeerID {
	for id := linked; id <= back; id++ {
		if slices.Contains(peerAddrs(id), a) {
			return id
		}
	}
	return 0
}

func (m *model) answersProbe(g *glance) bool {
	service := isService(header.ProtoTCP, g.from.Port()) || isService(header.ProtoUDP, g.from.Port())
	return g.quote == 0 && isProbe(g.proto, g.to, g.from.Addr(), m.cfg.Node.Addr()) && slices.Contains(addrs(m.host), g.from.Addr()) && service
}

// entered decides about a packet that is for a service here.
func (m *model) entered(g *glance) (verdict string, out []byte) {
	const window = 1 << 16 // of sequence numbers after the SYN, whose number is 0
	own := g.proto == header.ProtoTCP && g.quote == 0
	opens := own && g.syn && !g.ack
	switch {
	case g.fragment && g.quote == 0:
		return "redirect, captured other", g.b
	case !g.fragment && m.peer != 0 && g.from == netip.AddrPortFrom(m.client, 40000) && (g.to.Port() == 80 || g.to.Port() == 1000) && (!own || opens || g.rst || g.seq-1 < window):
		return m.carried(g)
	case opens:
		return "redirect, captured SYN", g.b
	case g.quote != 0 || own:
		return "pass, local", g.b
	}
	return "redirect, captured other", g.b
}

func (m *model) carried(g *glance) (verdict string, out []byte) {
	way := dpr.Way(m.peer)
	if len(g.b) > m.mtu(way) || g.hops() <= 1 {
		return "redirect, captured other", g.b
	}
	b := g.onward()
	if way == dpr.AndBack && g.syn {
		g.clamp(b, m.mtu(way))
	}
	if way != dpr.ByLink {
		own, peer := m.ends(m.peer)
		b = ofClass(enclosed(own, peer, b, way == dpr.AndBack), g.class())
	}
	return "redirect, carried", b
}

func (g *glance) hops() uint8 {
	if g.is4 {
		return g.b[8]
	}
	return g.b[7]
}

func (g *glance) class() uint8 {
	if g.is4 {
		return g.b[1]
	}
	return g.b[0]<<4 | g.b[1]>>4
}

// onward returns the packet after one more hop. A wrong checksum stays equally wrong.
func (g *glance) onward() []byte {
	b := slices.Clone(g.b)
	if g.is4 {
		b[8]--
		be.PutUint16(b[10:], checksum.Update(be.Uint16(b[10:]), g.b[8:10], b[8:10]))
	} else {
		b[7]--
	}
	return b
}

// clamp lowers the MSS of a SYN to what fits an MTU.
func (g *glance) clamp(b []byte, mtu int) {
	size := uint16(mtu - 40)
	if !g.is4 {
		size -= 20
	}
	tcp := b[g.l4:]
	was, end := slices.Clone(tcp), min(int(tcp[12]>>4)*4, len(tcp))
	for i, n := 20, 0; n < 10 && i+2 <= end && tcp[i] != 0; n++ {
		switch kind, length := tcp[i], int(tcp[i+1]); {
		case kind == 1:
			i++
		case length < 2:
			return
		case kind == 2 && length == 4:
			if i+4 <= end && be.Uint16(tcp[i+2:]) > size {
				be.PutUint16(tcp[i+2:], size)
				be.PutUint16(tcp[16:], checksum.Update(be.Uint16(tcp[16:]), was, tcp))
			}
			return
		default:
			i += length
		}
	}
}

// disclose decides about a packet for this host's end of the tunnels.
func (m *model) disclose(g *glance) (verdict string, out []byte) {
	head := g.b[g.l4+8:]
	if len(head) < 16 {
		return "pass", g.b
	}
	id := m.owner(g.from.Addr())
	own, peer := m.ends(max(id, linked))
	inner := head[16:]
	switch {
	case id == 0 || peer.Addr() != g.from.Addr():
		return "drop, unknown peer", nil
	case be.Uint64(head[8:]) != testKey.Cookie(peer.Addr(), own.Addr()), head[0] != 3, head[1] != 4 && head[1] != 41:
		return "drop, bad cookie", nil
	case len(inner) < map[uint8]int{4: 20, 41: 40}[head[1]]:
		return "drop", nil
	}
	i := glance{b: slices.Clone(inner), is4: head[1] == 4}
	if g.class()&3 == 3 && !i.congested() {
		return "drop", nil
	}
	i, ok := look(i.b, i.is4)
	switch {
	case !ok:
		return "drop", nil
	case m.owner(i.to.Addr()) != 0:
		if verdict, out = m.serve(&i); verdict == "pass, not service" {
			return "drop, not service", nil // members may send packets for services only
		}
		return verdict, out
	}
	return m.transmit(&i, id)
}

// congested marks that a packet has met congestion. It fails if its ends do not support
// ECN.
func (g *glance) congested() bool {
	switch was := slices.Clone(g.b[:2]); {
	case g.class()&3 == 0:
		return false
	case g.is4:
		g.b[1] |= 3
		be.PutUint16(g.b[10:], checksum.Update(be.Uint16(g.b[10:]), was, g.b[:2]))
	default:
		g.b[1] |= 0x30
	}
	return true
}

// serve replaces a peer's address in a packet with this host's. The NAT table is empty.
func (m *model) serve(g *glance) (verdict string, out []byte) {
	_, node := m.ends(m.owner(g.to.Addr()))
	offered := isService(g.proto, g.to.Port()) || isProbe(g.proto, g.from, g.to.Addr(), node.Addr()) && isService(header.ProtoUDP, g.to.Port())
	switch {
	case g.later && !g.forService(), !g.later && !offered:
		return "pass, not service", g.b
	case g.quote != 0, g.rst:
		return "drop, no entry", nil
	}
	return "pass, from peer", g.translated(addrs(m.host)[g.is4Offset(0, 1)], g.is4Offset(16, 24), g.is4Offset(12, 8))
}

func (g *glance) is4Offset(four, six int) int {
	if g.is4 {
		return four
	}
	return six
}

// translated writes an address to one place in the IP header, and to one in the quoted
// header. Wrong checksums stay equally wrong.
func (g *glance) translated(is netip.Addr, at, quotedAt int) []byte {
	b, size := slices.Clone(g.b), is.BitLen()/8
	update := func(sum, field int) {
		be.PutUint16(b[sum:], checksum.Update(be.Uint16(b[sum:]), g.b[field:field+size], is.AsSlice()))
	}
	copy(b[at:], is.AsSlice())
	if g.is4 {
		update(10, at)
	}
	if g.quote != 0 {
		copy(b[g.quote+quotedAt:], is.AsSlice())
	}
	switch {
	case g.later:
	case g.quote != 0 && g.is4:
		update(g.quote+10, g.quote+quotedAt)
	case g.quote != 0:
		update(g.l4+2, g.quote+quotedAt)
		update(g.l4+2, at)
	case g.proto == header.ProtoTCP:
		update(g.l4+16, at)
	case be.Uint16(b[g.l4+6:]) != 0:
		update(g.l4+6, at)
		be.PutUint16(b[g.l4+6:], cmp.Or(be.Uint16(b[g.l4+6:]), 0xffff))
	}
	return b
}

// isReply tells whether a packet that leaves belongs to a flow that was dialled at the model's peer.
func (m *model) isReply(g *glance) bool {
	return m.peer != 0 && !g.later && g.from.Addr() == addrs(m.host)[g.is4Offset(0, 1)] && g.to.Addr().Is4() == g.from.Addr().Is4()
}

// transmit decides about a packet that a peer wants sent to a client.
func (m *model) transmit(g *glance, sender dpr.PeerID) (verdict string, out []byte) {
	flow := m.peer == sender && g.to == netip.AddrPortFrom(m.client, 40000) && slices.Contains(addrs(m.host), g.from.Addr()) &&
		(g.proto == header.ProtoTCP && g.from.Port() == 80 || g.proto == header.ProtoUDP && g.from.Port() == 1000)
	switch {
	case g.later: // the first fragment has not come
		return "drop, unsolicited", nil
	case m.answersProbe(g):
		return "redirect", g.b
	case !flow || g.hops() <= 1:
		return "drop, unsolicited", nil
	}
	return "redirect, to client", g.onward()
}

// egress decides about a packet that leaves. Only peer back wants its answers inside UDP.
func (m *model) egress(b []byte, is4 bool) (verdict string, out []byte) {
	g, ok := look(b, is4)
	if !ok || !m.isReply(&g) {
		return "pass", b
	}
	id, dialled := m.peer, peerAddrs(m.peer)[g.is4Offset(0, 1)]
	b = g.translated(dialled, g.is4Offset(12, 8), g.is4Offset(16, 24))
	inside, mtu := id == back, m.mtu(dpr.Way(id))
	own, peer := m.ends(id)
	if isProbe(g.proto, g.to, dialled, peer.Addr()) {
		inside = dpr.Way(g.to.Port()%4) == dpr.AndBack
	}
	if inside {
		mtu = m.mtu(dpr.AndBack)
	}
	if g.syn {
		g.clamp(b, mtu)
	}
	switch {
	case !inside:
		return "pass", b
	case g.fragment, len(b) > mtu:
		return "redirect, captured other", b
	}
	return "redirect", ofClass(enclosed(own, peer, b, id == back), g.class())
}
