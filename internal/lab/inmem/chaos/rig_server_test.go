package chaos

import (
	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/lab/dprtest"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// Each host has a TCP and a UDP server. A request is one byte, and its answer is a greeting. The TCP server has just
// enough of the protocol for one request on each connection.

const (
	webService  = "web"
	webPort     = 80
	gameService = "game"
	gamePort    = 7000

	requestLen  = 1
	greetingLen = 2
)

// greeting returns the host's number, and the run of its server.
func (h *host) greeting() []byte { return []byte{byte(h.number), h.serverRun} }

// A socket is the server's end of a connection.
type socket struct {
	// seq and ack are the sequence numbers of the first byte that the server sends, and of the first that it receives.
	seq, ack          uint32
	isOpen, isClosing bool
}

// deliver gives a packet to the servers.
func (k *kernel) deliver(pkt []byte) {
	h := parse(pkt)
	src, dst := h.Source(), h.Destination()
	if dst.Addr() != k.host.addr || k.w.clients[src.Addr()] == nil {
		return
	}
	switch {
	case h.Proto == header.ProtoTCP:
		k.deliverSegment(&h)
	case h.Proto == header.ProtoUDP && k.host.isServing:
		k.output(dprtest.UDP(dst, src, dprtest.Options{Payload: k.host.greeting()}))
	case h.Proto == header.ProtoUDP:
		const quotedLen = 8
		k.output(dprtest.PortUnreachable(k.host.addr, pkt, quotedLen))
	}
}

func (k *kernel) deliverSegment(h *header.Packet) {
	flow := dpr.FlowKey{Client: h.Source(), Frontend: h.Destination()}
	s := k.sockets[flow]
	const maxSent = greetingLen + 1 // the FIN has a number, too

	switch {
	case h.TCPFlags&header.RST != 0:
		delete(k.sockets, flow)
	case h.TCPFlags == header.SYN && !k.host.isServing:
		k.reply(flow, dprtest.Options{Flags: dprtest.RST | dprtest.ACK, Ack: h.Seq + 1})
	case h.TCPFlags == header.SYN:
		if s == nil {
			s = &socket{seq: k.w.chance.Uint32(), ack: h.Seq + 1}
			k.sockets[flow] = s
		}
		k.reply(flow, dprtest.Options{Flags: dprtest.SYN | dprtest.ACK, Seq: s.seq - 1, Ack: s.ack})
	case s == nil || h.Ack-s.seq > maxSent: // the segment belongs to a connection of another server
		k.reply(flow, dprtest.Options{Flags: dprtest.RST, Seq: h.Ack})
	case h.PayloadLen > 0:
		s.isOpen = true
		k.reply(flow, dprtest.Options{Flags: dprtest.ACK, Seq: s.seq, Ack: s.ack + requestLen, Payload: k.host.greeting()})
	case h.TCPFlags&header.FIN != 0:
		s.isClosing = true
		k.reply(flow, dprtest.Options{Flags: dprtest.FIN | dprtest.ACK, Seq: s.seq + greetingLen, Ack: s.ack + requestLen + 1})
	case s.isClosing:
		delete(k.sockets, flow)
	default:
		s.isOpen = true
	}
}

func (k *kernel) reply(flow dpr.FlowKey, segment dprtest.Options) {
	k.output(dprtest.TCP(flow.Frontend, flow.Client, segment))
}

// abort resets connections.
func (k *kernel) abort(flows []dpr.FlowKey) {
	for _, flow := range flows {
		if s := k.sockets[flow]; s != nil {
			delete(k.sockets, flow)
			k.reply(flow, dprtest.Options{Flags: dprtest.RST | dprtest.ACK, Seq: s.seq + greetingLen, Ack: s.ack + requestLen})
		}
	}
}
