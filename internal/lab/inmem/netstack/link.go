package netstack

import (
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/segment"
)

// A nic is the stack's interface. It has no link layer, and all its checksums are complete and verified.
type nic struct {
	*channel.Endpoint // its queue is unused: see WritePackets
	host              *Host
}

func newNIC(h *Host) *nic {
	n := &nic{Endpoint: channel.New(0, uint32(h.cfg.MTU), ""), host: h}
	n.SupportedGSOKind = stack.GVisorGSOSupported
	return n
}

// GSOMaxSize implements [stack.GSOEndpoint].
func (*nic) GSOMaxSize() uint32 { return tcpip.GVisorGSOMaxSize }

// inject delivers a packet into the stack, as received on this interface. It
// copies the bytes.
func (n *nic) inject(pkt []byte) {
	if len(pkt) == 0 {
		return
	}
	proto := header.IPv4ProtocolNumber
	if pkt[0]>>4 == 6 {
		proto = header.IPv6ProtocolNumber
	}
	pb := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(pkt)})
	n.InjectInbound(proto, pb)
	pb.DecRef()
	if n.host.isPaused {
		n.host.runStack()
	}
}

// WritePackets queues packets for the wire. The stack calls it with locks held, so it never
// blocks: if the queue is full, packets are dropped.
func (n *nic) WritePackets(pkts stack.PacketBufferList) (int, tcpip.Error) {
	list := pkts.AsSlice()
	for _, p := range list {
		// The stack keeps using p, and the clone shares only its payload.
		c := p.Clone()
		select {
		case n.host.out <- c:
		default:
			c.DecRef()
		}
	}
	return len(list), nil
}

// receiveLoop moves packets from the wire to the TUN or into the stack.
func (h *Host) receiveLoop() error {
	pkts := dpr.NewPackets(batch, max(h.cfg.MTU, readLen))
	for {
		n, err := h.cfg.Wire.Read(pkts)
		for i := range pkts[:n] {
			h.Receive(&pkts[i])
		}
		if err != nil {
			return err
		}
	}
}

// Receive handles one packet as if it came from the wire, whatever its destination. It does not keep the packet.
func (h *Host) Receive(p *dpr.Packet) {
	if !h.capture(p, false) {
		completeChecksum(p)
		h.wire.inject(p.Bytes())
	}
}

// capture gives a packet to the router if it wants it, and reports whether it did.
func (h *Host) capture(p *dpr.Packet, leaving bool) bool {
	return h.cfg.Capture != nil && h.cfg.Capture(p.Bytes(), leaving) && h.tun.Load().put(p)
}

// sendLoop moves packets from the stack to the wire, in batches.
func (h *Host) sendLoop() error {
	defer h.drain()
	pkts := dpr.NewPackets(batch, h.cfg.MTU)
	var sent burst
	for {
		select {
		case <-h.closing:
			return nil
		case p := <-h.out:
			n := h.handleOutbound(pkts, 0, p)
			for more := len(h.out); more > 0 && n < len(pkts); more-- {
				n = h.handleOutbound(pkts, n, <-h.out)
			}
			if n == 0 {
				continue
			}
			if _, err := h.cfg.Wire.Write(pkts[:n]); err != nil {
				return err
			}
			if h.isPaused {
				sent.add(n)
			}
		}
	}
}

// handleOutbound puts a packet from the stack into pkts[n] and returns the new number of packets.
// Packets to the host itself loop back here.
func (h *Host) handleOutbound(pkts []dpr.Packet, n int, pb *stack.PacketBuffer) int {
	defer pb.DecRef()
	p := &pkts[n]
	p.Off, p.Len, p.GSO = dpr.Headroom, pb.Size(), dpr.GSO{}
	if p.Off+p.Len > len(p.Buf) {
		return n
	}
	at := p.Buf[p.Off:]
	for _, s := range pb.AsSlices() {
		at = at[copy(at, s):]
	}
	if h.capture(p, true) {
		return n
	}
	if h.isForItself(p.Bytes()) {
		h.wire.inject(p.Bytes())
		return n
	}
	return n + 1
}

// drain frees the packets that are left in the queue.
func (h *Host) drain() {
	for {
		select {
		case p := <-h.out:
			p.DecRef()
		default:
			return
		}
	}
}

// A sender writes to the wire.
type sender struct{ h *Host }

// Write implements [dpr.Writer]. It sends GSO packets segment by segment.
func (s sender) Write(pkts []dpr.Packet) (n int, err error) {
	var split segment.Splitter
	for i := range pkts {
		if !split.Start(&pkts[i]) {
			continue // not a packet
		}
		for split.Left() > 0 {
			if err := s.sendSegment(&split); err != nil {
				return n, err
			}
		}
		n++
	}
	return n, nil
}

// sendSegment sends the next segment.
func (s sender) sendSegment(split *segment.Splitter) error {
	p := dpr.NewPackets(1, split.MaxLen())
	split.Next(p)
	if b := p[0].Bytes(); s.h.isForItself(b) {
		s.h.wire.inject(b)
		return nil
	}
	_, err := s.h.cfg.Wire.Write(p)
	return err
}
