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
// A TCP stack accepts a reset only with the exact sequence number, and the engine does not know the server's. So the
// resetter first sends each client a SYN-ACK, which is called a prompt here. A client with an open connection must
// answer that with a challenge ACK (RFC 5961, section 4.2), which has the sequence numbers of both ends. The resetter
// turns that ACK into a reset for the server, and sends the client a reset, too. No socket is touched, so this works
// for a server in a container, and for any Stack.
//
// A SYN-ACK suits for two more reasons. It passes a NAT that would drop other segments outside the window. And it takes
// a connection off the nftables fast path, so that the client's ACK reaches the Router.
//
// Limit: if a firewall in front of a client drops a SYN-ACK in the middle of a connection, that client may get no
// reset.
type resetter struct {
	engine   *Engine
	out      outputs
	hasBegun atomic.Bool
}

const (
	// The resetter sends SYN-ACKs to promptStep clients at a time, and then waits for promptPause. The ACKs with which
	// the clients answer wait in the TUN's queue, which must have room for them.
	promptStep  = 256
	promptPause = 10 * time.Millisecond
	// answerTime is how long a client has to answer the resetter's SYN-ACK with its ACK.
	answerTime = 275 * time.Millisecond
	// maxDoubtful limits how many connections the resetter tries to reset that have probably ended, such as those whose
	// client has sent its FIN. A busy entry host has very many of these. So it takes only the most recently active
	// ones, for which it needs about half a second.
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

	// A SYN-ACK or its answer may be lost, so the connections that are still open get a second SYN-ACK. The pause is
	// needed, since Linux answers only one such segment in half a second (tcp_invalid_ratelimit).
	//
	// Limit: the connections that have probably ended get no second SYN-ACK. Most of them never answer, so they would
	// prolong every drain.
	if left, _ := r.list(); len(left) > 0 && cadence.Sleep(ctx, answerTime) {
		r.prompt(ctx, left)
	}
	// A flow at a shared address is not counted, since its client may have dialled this host, and is then not reset.
	mayBeOwn := func(f Flow) bool { return !f.needsRouter() }
	return len(slices.DeleteFunc(open, mayBeOwn))
}

// list returns the TCP connections that the Router's end could break. open has those that are open. doubtful has those
// that have probably ended or never opened, but at most the maxDoubtful most recently active ones.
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

// prompt sends each flow's client a SYN-ACK, and gives the clients time to answer. A client's ACK reveals the sequence
// numbers, with which the method answer then resets both ends.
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

// sendToClient sends a connection's client a segment in the name of its server. If the server is on this host, the
// segment passes the engine like the server's own replies, since it may have to go back through the tunnel to the entry
// host.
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

// answer resets both ends of a connection that needs the Router, if p is an ACK from its client. It sends the client a
// reset, and rewrites p into the reset for the server, which the engine then forwards as usual.
//
// It does so even if the flow is Closed by an earlier reset. The client ignores that reset if data from the server has
// reached it first, and has advanced the sequence number.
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

// A resettingDevice is a Device whose Read passes each packet to a resetter, before the engine gets it. Once the resets
// have begun, the resetter turns the clients' ACKs into resets.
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
