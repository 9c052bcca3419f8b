package rewrite

import (
	"encoding/binary"
	"net/netip"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/checksum"
	"github.com/carom-dpr/carom/internal/packet/header"
)

var be = binary.BigEndian

// Hosts differ in the last four bytes of their addresses.
const (
	firstClient = 10 << 24
	frontend    = 198<<24 | 18<<16 | 1
	thisHost    = frontend + 1 // the counterpart

	clientPort, servicePort = 40_000, 80
)

// A flow has the last four bytes of its client's address.
type flow struct{ client uint32 }

type direction int

const (
	request direction = iota
	reply
)

type ends struct{ src, dst netip.AddrPort }

// A network says which ends the packets of a case have.
type network struct {
	Case
	flows []flow
	l4    int // the length of the IP header
}

func newNetwork(c Case) *network {
	n := &network{Case: c, flows: make([]flow, c.Flows), l4: header.IPv4Len}
	if c.IPv6 {
		n.l4 = header.IPv6Len
	}
	for i := range n.flows {
		n.flows[i] = flow{firstClient + uint32(i)}
	}
	return n
}

func (n *network) addr(host uint32) netip.Addr {
	a := [16]byte{0x20, 0x01, 0x0d, 0xb8}
	be.PutUint32(a[12:], host)
	if n.IPv6 {
		return netip.AddrFrom16(a)
	}
	return netip.AddrFrom4([4]byte(a[12:]))
}

func (n *network) at(host uint32, port uint16) netip.AddrPort {
	return netip.AddrPortFrom(n.addr(host), port)
}

// arriving returns the ends of a packet before translation.
func (n *network) arriving(f *flow, dir direction) ends {
	if dir == request {
		return ends{n.at(f.client, clientPort), n.at(frontend, servicePort)}
	}
	return ends{n.at(thisHost, servicePort), n.at(f.client, clientPort)}
}

// leaving returns the ends of a packet after translation.
func (n *network) leaving(f *flow, dir direction) ends {
	other := n.arriving(f, reply-dir)
	return ends{other.dst, other.src}
}

func makePayload(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i)
	}
	return b
}

// A template is the headers of one direction. What differs between packets is zero: the last four bytes of the
// client's address, and the sequence numbers.
type template struct {
	headers       [header.IPv6Len + header.TCPLen]byte
	hostAt        int
	ipSum, tcpSum uint64 // of all else
}

// A position is a place in the endless stream of packets. Each pass has a request and a reply of every flow.
type position struct {
	index int
	seq   uint32
}

// A feeder writes packets, as a device would. Their payloads stay in the buffers.
type feeder struct {
	position
	network       *network
	templates     [2]template
	size, payload int
	buffers, pkts []dpr.Packet
}

// initialSeq is the initial sequence number of all clients and servers.
const initialSeq = 1

func newFeeder(n *network) *feeder {
	f := &feeder{position: position{0, initialSeq + 1}, network: n, buffers: dpr.NewPackets(Batch, Long), pkts: make([]dpr.Packet, Batch)}
	f.setKind(dprtest.ACK, Short)
	return f
}

func (f *feeder) setKind(flags dprtest.Flags, size int) {
	n := f.network
	f.size, f.payload = size, size-n.l4-header.TCPLen
	for dir := range f.templates {
		t, e := &f.templates[dir], n.arriving(new(flow), direction(dir))
		pkt := dprtest.TCP(e.src, e.dst, dprtest.Options{Flags: flags, Payload: makePayload(f.payload)})
		copy(t.headers[:], pkt)
		t.ipSum, t.tcpSum = uint64(^be.Uint16(pkt[10:])), uint64(^be.Uint16(pkt[n.l4+16:]))
		t.hostAt = n.l4 - 4
		if direction(dir) == request {
			t.hostAt -= e.src.Addr().BitLen() / 8
		}
		for i := range f.buffers {
			copy(f.buffers[i].Buf[dpr.Headroom:], pkt)
		}
	}
}

// flowAt returns the flow at an index of a pass. Its reply comes half a pass after its request.
func (f *feeder) flowAt(index int, dir direction) *flow {
	flows := f.network.flows
	if index += int(dir) * (len(flows) / 2); index >= len(flows) {
		index -= len(flows)
	}
	return &flows[index]
}

func (f *feeder) after(p position) position {
	if p.index++; p.index == len(f.network.flows) {
		return position{0, p.seq + uint32(f.payload)}
	}
	return p
}

// next returns the next batch.
func (f *feeder) next() []dpr.Packet {
	for i := 0; i < Batch; i += 2 {
		f.write(i, f.flowAt(f.index, request), request, f.seq, f.seq)
		f.write(i+1, f.flowAt(f.index, reply), reply, f.seq, f.seq)
		f.position = f.after(f.position)
	}
	return f.pkts
}

// write makes the i-th packet of the batch.
func (f *feeder) write(i int, fl *flow, dir direction, seq, ack uint32) {
	n, t, p := f.network, &f.templates[dir], &f.pkts[i]
	p.Buf = f.buffers[i].Buf
	p.Off = dpr.Headroom
	p.Len = f.size
	b := (*[len(t.headers)]byte)(p.Buf[dpr.Headroom:])
	*b = t.headers
	tcp := (*[header.TCPLen]byte)(b[n.l4:])
	host, sum := fl.client, t.tcpSum+uint64(seq)+uint64(ack)
	be.PutUint32(b[t.hostAt:], host)
	if !n.IPv6 {
		be.PutUint16(b[10:], finishSum(t.ipSum+uint64(host)))
	}
	be.PutUint64(tcp[4:], uint64(seq)<<32|uint64(ack))
	be.PutUint16(tcp[16:], finishSum(sum+uint64(host)))
}

func finishSum(sum uint64) uint16 { return ^checksum.Fold(uint32(sum>>16 + sum&0xffff)) }

// sendHandshakes passes the handshakes of all flows to a function, in batches of some length.
func (n *network) sendHandshakes(batch int, handle func(pkts []dpr.Packet, flags dprtest.Flags)) {
	steps := []struct {
		flags    dprtest.Flags
		dir      direction
		seq, ack uint32
		*feeder
	}{
		{dprtest.SYN, request, initialSeq, 0, newFeeder(n)},
		{dprtest.SYN | dprtest.ACK, reply, initialSeq, initialSeq + 1, newFeeder(n)},
		{dprtest.ACK, request, initialSeq + 1, initialSeq + 1, newFeeder(n)},
	}
	for _, s := range steps {
		s.setKind(s.flags, n.l4+header.TCPLen)
	}
	for first := 0; first < len(n.flows); first += batch {
		flows := n.flows[first:min(first+batch, len(n.flows))]
		for _, s := range steps {
			for i := range flows {
				s.write(i, &flows[i], s.dir, s.seq, s.ack)
			}
			handle(s.pkts[:len(flows)], s.flags)
		}
	}
}
