package dpr

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A resetter resets both ends of the connections that a Router's end would break. Otherwise a client that waits for a
// response would hang until its own timeout.
//
// A stack accepts a reset only with the exact sequence number, and the engine does not know the server's. So the resetter
// prompts each client with a SYN-ACK, to which an open connection must reply with an ACK (RFC 5961, section 4.2). That ACK
// has the numbers of both ends. It becomes the reset for the server, and the client gets one in return. No socket is
// touched, so this works for a server in a container, and for any Stack.
//
// A SYN-ACK also passes a NAT that would drop other segments outside the window, and it ends a connection's carrying.
type resetter struct {
	engine   *Engine
	out      outputs
	hasBegun atomic.Bool
}

const (
	// promptStep is how many clients are prompted in each promptPause. Their ACKs wait in the TUN's queue, which must have
	// room for them.
	promptStep  = 256
	promptPause = 10 * time.Millisecond
	// answerTime is how long a client has to reply to a prompt.
	answerTime = 275 * time.Millisecond
	// maxDoubtful is how many connections are prompted that have probably ended. A busy entry host has very many, so it
	// takes the latest, for about half a second.
	maxDoubtful = 12_000
)

// resetAll resets the connections that need the router, and returns how many of them were open.
func (r *resetter) resetAll(ctx context.Context) int {
	open, doubtful := r.list()
	if len(open)+len(doubtful) == 0 {
		return 0
	}
	r.hasBegun.Store(true)
	r.prompt(ctx, slices.Concat(open, doubtful))

	// A prompt may be lost. And Linux replies to only one in half a second (tcp_invalid_ratelimit), hence the pause.
	// Limit: only open connections get a second prompt. Most doubtful ones never reply, so they would prolong every drain.
	if left, _ := r.list(); len(left) > 0 && cadence.Sleep(ctx, answerTime) {
		r.prompt(ctx, left)
	}
	mayBeOwn := func(f Flow) bool { return !f.needsRouter() } // at a shared address
	return len(slices.DeleteFunc(open, mayBeOwn))
}

// list returns the connections that may need the router: the open ones, and the latest of those that may be open.
func (r *resetter) list() (open, doubtful []Flow) {
	for f := range r.engine.endangeredFlows {
		switch {
		case f.Proto != TCP:
		case f.isOpen():
			open = append(open, f)
		default:
			doubtful = append(doubtful, f)
		}
	}
	slices.SortFunc(doubtful, func(a, b Flow) int { return cmp.Compare(a.Idle, b.Idle) })
	return open, doubtful[:min(len(doubtful), maxDoubtful)]
}

// prompt sends the flows' clients a SYN-ACK, and gives them time to reply.
func (r *resetter) prompt(ctx context.Context, flows []Flow) {
	for step := range slices.Chunk(flows, promptStep) {
		for _, f := range step {
			r.sendToClient(&f, header.TCPFields{Flags: header.SYN | header.ACK})
		}
		if !cadence.Sleep(ctx, promptPause) {
			return
		}
	}
	cadence.Sleep(ctx, answerTime)
}

// sendToClient sends a segment in the name of a connection's server. If that is on this host, the segment passes the
// engine as its replies do, since it may have to go back through the tunnel.
func (r *resetter) sendToClient(f *Flow, fields header.TCPFields) {
	pkts := make([]Packet, 1)
	if f.Inner.Client.IsValid() {
		pkts[0].fill(header.AppendSegment(nil, f.Inner.Frontend, f.Inner.Client, fields))
		r.engine.Process(pkts, time.Now())
	} else {
		pkts[0].fill(header.AppendSegment(nil, f.Frontend, f.Client, fields))
		pkts[0].Verdict = ToNetwork
	}
	_ = r.out.write(pkts, nil) // If a device is gone, the read loops report it.
}

// answer resets both ends if a packet is from the client of a connection that needs the router. The packet becomes the
// server's reset. The connection may be Closed already, if data on its way to the client has outdated the last reset.
func (r *resetter) answer(p *Packet) {
	var h header.Packet
	if h.Parse(p.Bytes()) != header.OK {
		return
	}
	isSegment := h.Proto == header.ProtoTCP && !h.Fragment
	isPlainACK := h.TCPFlags&(header.SYN|header.RST|header.ACK) == header.ACK
	if !isSegment || !isPlainACK {
		return
	}
	f, isKnown := r.engine.findConnection(FlowKey{
		Client:   netip.AddrPortFrom(netip.AddrFrom16(h.Src).Unmap(), h.SrcPort),
		Frontend: netip.AddrPortFrom(netip.AddrFrom16(h.Dst).Unmap(), h.DstPort),
	})
	cameByTunnel := p.From != FromDevice
	needsRouter := f.needsRouter() || cameByTunnel
	if !isKnown || !needsRouter {
		return
	}
	r.sendToClient(&f, header.TCPFields{Seq: h.Ack, Flags: header.RST})
	p.Len = copy(p.Bytes(), header.AppendSegment(nil, f.Client, f.Frontend, header.TCPFields{Seq: h.Seq, Flags: header.RST}))
	p.GSO = GSO{}
}

// A resettingDevice shows a resetter the packets that a Device has read.
type resettingDevice struct {
	Device
	resets *resetter
}

func (d resettingDevice) Read(pkts []Packet) (int, error) {
	n, err := d.Device.Read(pkts)
	if d.resets.hasBegun.Load() {
		for i := range n {
			d.resets.answer(&pkts[i])
		}
	}
	return n, err
}
