package dpr

import (
	"github.com/carom-dpr/carom/internal/flowtable"
	"github.com/carom-dpr/carom/internal/header"
)

// Nearly all packets are segments in the middle of a connection: plain
// headers, an ACK and no flag that changes a state, in a flow whose state stays the same. A
// few words of such a packet are enough to recognize it, and a few fields of its entry to
// handle it, as TCP receivers do (Van Jacobson, "4BSD header prediction", 1990). All other
// packets take the full path, starting with parsing. Prediction never decides anything that
// the full path would not.

// A prediction is what a packet is taken for.
type prediction uint8

const (
	unpredicted prediction = iota
	fromClient             // its key is for the flow table
	toClient               // its key is for the NAT table
)

// A dialled is the destination of the last predicted packet of a batch, and the service
// there. The next packet most likely has the same.
type dialled struct {
	addr    [2]uint64
	port    uint16
	index   uint16 // of the address
	service *service
}

const (
	plainIPv4   = 4<<4 | header.IPv4Len/4 // the first byte of a header without options
	fragmented  = 0x3fff                  // more-fragments flag and fragment offset
	significant = header.FIN | header.SYN | header.RST | header.ACK
	mappedIPv4  = 0xffff << 32
)

// predict recognizes TCP segments that neither open nor end a connection. It fills in their keys and sequence
// numbers, and returns how many of them are replies.
func (b *batch) predict(pkts []Packet) (replies int) {
	translates := b.engine.nat != nil
	for i := range pkts {
		p, j := &pkts[i], &b.jobs[i]
		j.predicted = unpredicted
		pkt := p.Bytes()
		if p.Peer != 0 && !translates || len(pkt) < header.IPv4Len+header.TCPLen {
			continue
		}
		var src, dst [2]uint64
		var l4, length int
		switch ip := (*[header.IPv6Len]byte)(pkt); {
		case ip[0] == plainIPv4 && ip[9] == header.ProtoTCP && be.Uint16(ip[6:])&fragmented == 0:
			l4, length = header.IPv4Len, int(be.Uint16(ip[2:]))
			src[1], dst[1] = mappedIPv4|uint64(be.Uint32(ip[12:])), mappedIPv4|uint64(be.Uint32(ip[16:]))
		case ip[0]>>4 == 6 && ip[6] == header.ProtoTCP:
			l4, length = header.IPv6Len, header.IPv6Len+int(be.Uint16(ip[4:]))
			src[0], src[1], dst[0], dst[1] = be.Uint64(ip[8:]), be.Uint64(ip[16:]), be.Uint64(ip[24:]), be.Uint64(ip[32:])
			if src[0] == 0 || dst[0] == 0 { // it may pretend to be IPv4
				continue
			}
		default:
			continue
		}
		if length > len(pkt) || length < l4+header.TCPLen {
			continue
		}
		tcp := (*[header.TCPLen]byte)(pkt[l4:])
		headers := l4 + int(tcp[12]>>4)*4
		if tcp[13]&significant != header.ACK || headers < l4+header.TCPLen || length < headers {
			continue
		}
		srcPort, dstPort := be.Uint16(tcp[:]), be.Uint16(tcp[2:])
		switch last := &b.last; {
		case dstPort == last.port && dst[1] == last.addr[1] && dst[0] == last.addr[0] && last.service != nil, b.dials(dst, dstPort):
			key := &b.keys[i]
			key.Client[0], key.Client[1], key.Dialled = src[0], src[1], dst[1]
			key.ClientPort, key.Port = srcPort, dstPort
			key.Service, key.Addr = last.service.index, last.index
			j.predicted, j.service, j.seq = fromClient, last.service, be.Uint32(tcp[4:])
		case translates && p.Peer == 0:
			key := &b.innerKeys[replies]
			key.Client[0], key.Client[1], key.Dialled = dst[0], dst[1], src[1]
			key.ClientPort, key.Port = dstPort, srcPort
			key.Service, key.Addr = header.ProtoTCP, b.view.prefixOf(src[0])
			j.predicted, j.reply = toClient, uint8(replies)
			replies++
		default:
			continue
		}
		p.Len, j.l4, j.payload = length, uint8(l4), uint16(length-headers)
	}
	return replies
}

// dials finds the service at an address and port.
func (b *batch) dials(addr [2]uint64, port uint16) bool {
	if !b.view.ports[protoIndex(TCP)].has(port) {
		return false
	}
	s, index := b.view.lookup(TCP, new(bytes16(addr)), port)
	if s == nil {
		return false
	}
	b.last = dialled{addr, port, index, s}
	return true
}

// passRequest handles a predicted packet of a client if its flow is open and the packet continues it, the
// peer is there, and the packet fits. It takes no lock, because it changes only the flow's
// expected sequence number. If anything else in the entry has to change, the locked path
// handles the packet. If another goroutine changes the entry meanwhile, this packet counts
// as having come just before.
func (b *batch) passRequest(p *Packet, j *job, entry *flowtable.Entry) bool {
	status, table := entry.Status(), b.engine.table
	switch state := FlowState(status.Class()); {
	case state == Established:
		if status.Waits() != 0 || !table.Fresh(status, b.millis) {
			return false
		}
	case state != Unconfirmed || status.Flags()&heard == 0:
		return false
	}
	var inner flowtable.Key
	bound, isTranslated := entry.Binding(), status.Flags()&translated != 0
	if isTranslated {
		inner.Load(table.Twin(entry))
	}
	ahead := int32(j.seq - bound.Seq())
	if ahead < -dataWindow || ahead > endWindow || !entry.Holds(j.key, status, bound) || int(inner.Addr) >= len(b.view.prefixes) {
		return false
	}
	verdict, pkt := Local, p.Bytes()
	if peer := PeerID(bound.Peer()); peer != 0 {
		to := b.view.peer(peer)
		if to == nil || b.view.isRedirected(p, j.key.Addr) || p.longest(int(j.payload)) > to.mtu || !lowerHopLimit(pkt) {
			return false
		}
		if verdict = Transmit; !isTranslated {
			p.Peer, p.Way, verdict = peer, to.way, Forward
		}
	} else if p.Peer != 0 {
		b.count[fromUplink]++
	}
	if isTranslated {
		ends := b.view.inward(&inner)
		header.RewriteTCP(pkt, int(j.l4), &ends, p.GSO.NeedsCsum)
	}
	p.Verdict = verdict
	b.count[verdict]++
	if ahead += int32(j.payload); ahead > 0 {
		entry.Advance(bound, uint32(ahead))
	}
	return true
}

// passReply handles a predicted packet of a server, like passRequest. About once a second one takes the full
// path, which keeps its flow alive.
func (b *batch) passReply(p *Packet, j *job, key *flowtable.Key, entry *flowtable.Entry) bool {
	status, nat := entry.Status(), b.engine.nat
	if status.Class() != inUse || status.Flags() != translated || !nat.Fresh(status, b.millis) {
		return false
	}
	var outer flowtable.Key
	bound := entry.Binding()
	outer.Load(nat.Twin(entry))
	if !entry.Holds(key, status, bound) || int(outer.Addr) >= len(b.view.upper) {
		return false
	}
	verdict, pkt := Transmit, p.Bytes()
	if bound.Peer() != 0 {
		if !lowerHopLimit(pkt) {
			return false
		}
	} else if via := b.view.peer(b.view.entryHost[outer.Addr]); via != nil && via.wantsReplies() {
		if p.longest(int(j.payload)) > via.tunnelMTU {
			return false
		}
		p.Peer, p.Way, verdict = via.id, max(via.way, ByTunnel), Forward
	}
	ends := b.view.outward(&outer)
	header.RewriteTCP(pkt, int(j.l4), &ends, p.GSO.NeedsCsum)
	p.Verdict = verdict
	b.count[verdict]++
	return true
}

// lowerHopLimit lowers a packet's TTL or hop limit, the last guard against loops. It fails if that is used up.
func lowerHopLimit(pkt []byte) bool {
	if ip := header.IPv4(pkt); pkt[0]>>4 == 4 {
		if ip.TTL() <= 1 {
			return false
		}
		ip.DecrementTTL()
		return true
	}
	ip := header.IPv6(pkt)
	if ip.HopLimit() <= 1 {
		return false
	}
	ip.SetHopLimit(ip.HopLimit() - 1)
	return true
}
