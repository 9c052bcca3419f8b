package dpr

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
)

// A Router reads packets from devices, lets an engine decide about them, and writes them
// where the verdicts say. Set the fields, then call Run once.
type Router struct {
	// Engine decides about the packets. Required.
	Engine *Engine
	// Devices are the queues of the device that leads to this host's kernel; Uplinks are
	// the queues that lead to the peers. A goroutine reads each queue. Packets from one
	// queue go to the queue with the same number on the other side, modulo the number of
	// queues there. At least one Device is required. Without Uplinks, packets that should
	// be forwarded are dropped. Run closes all of them.
	Devices, Uplinks []Device
	// Replies sends packets that leave this host as its own: the engine's ICMP errors and resets, and packets to be
	// transmitted. It must be safe for concurrent use, and accept GSO packets and partial checksums. Nil drops them.
	Replies Writer
	// Link leads to the peers whose Mode is L2, as a raw socket of package dpr/raw does. Without it their packets go to
	// the Uplinks. Run reads from it, too, and closes it.
	Link Device
	// Heartbeat, if not nil, is called four times a second as long as the router works: it pauses
	// while a batch of packets is stuck, in a policy or in a device's Write. Use it to tell
	// others that the router is alive.
	Heartbeat func(now time.Time)
	// OnBacklog, if not nil, is called before Heartbeat if packets have lately been waiting at one of the Devices for
	// 200 ms on end, or for a second if they were fewer than a thousand. A burst that is over sooner does not count.
	// Use it to let the kernel serve new connections.
	OnBacklog func(now time.Time)
}

// tickPeriod is much shorter than every timeout, and than the 500 ms without a heartbeat after which the datapath fails
// open.
const tickPeriod = cadence.Period

// Run moves packets until ctx is done, which is not an error, or until a device fails. Then
// it closes all devices, and returns when its last goroutine has ended.
func (r *Router) Run(ctx context.Context) error {
	if err := r.validate(); err != nil {
		return err
	}
	working, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wg sync.WaitGroup
	var loops []*loopProgress
	for _, devices := range r.allDevices() {
		for i, d := range devices {
			batches := new(loopProgress)
			loops = append(loops, batches)
			wg.Go(func() {
				if err := r.readLoop(d, r.outputsFor(i), batches); ctx.Err() == nil { // after ctx is done, a device may fail because it was removed
					cancel(err)
				}
			})
		}
	}
	wg.Go(func() { cancel(r.sendWhenDue(working, r.outputsFor(0))) })
	// In a flood of SYNs a tick may take seconds to look up sockets. Packets pass meanwhile, so the heartbeats go on.
	wg.Go(func() { repeat(working, r.Engine.Tick) })
	repeat(working, func(now time.Time) { r.reportProgress(now, loops) })
	r.closeDevices()
	wg.Wait()
	if err := context.Cause(working); err != context.Cause(ctx) && !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

func (r *Router) validate() error {
	switch {
	case r.Engine == nil:
		return errors.New("dpr: Router.Engine is nil: give it an engine")
	case len(r.Devices) == 0:
		return errors.New("dpr: Router.Devices is empty: give it at least one device")
	}
	return nil
}

// A loopProgress shows whether a loop gets through its batches.
type loopProgress struct {
	steps atomic.Uint64 // counts the beginnings and ends of batches, so it is odd during one
	seen  uint64        // steps at the last check

	since      time.Time   // since when all batches have been long
	backlog    int         // their packets
	backlogged atomic.Bool // the backlog has lasted too long, at some time since the last check
	_          [8]byte     // each loop has its own cache line
}

const (
	// longBatch is the length of a batch after which more packets are likely to wait. It is less than maxBatch,
	// since a device may filter some out.
	longBatch = maxBatch * 3 / 4
	// maxBacklog is how long a device may go without being drained. On a busy machine a harmless burst takes
	// longer, so up to smallBurst packets have until clients repeat their SYNs.
	maxBacklog, maxSmallBacklog = 200 * time.Millisecond, time.Second
	smallBurst                  = 1000
)

// recordBatch records that a batch of n packets was read.
func (p *loopProgress) recordBatch(n int, now time.Time) {
	if n < longBatch {
		p.backlog = 0
		return
	}
	if p.backlog == 0 {
		p.since = now
	}
	p.backlog = min(p.backlog+n, smallBurst)
	if lasted := now.Sub(p.since); lasted >= maxSmallBacklog || lasted >= maxBacklog && p.backlog == smallBurst {
		p.backlogged.Store(true)
	}
}

// checkStuck reports whether the loop is in the same batch as at the last call.
func (p *loopProgress) checkStuck() bool {
	before := p.seen
	p.seen = p.steps.Load()
	return p.seen%2 == 1 && p.seen == before
}

// repeat calls f in each tick period until ctx is done.
func repeat(ctx context.Context, f func(now time.Time)) {
	for {
		f(time.Now())
		select {
		case <-time.After(cadence.Wait(time.Now(), tickPeriod)):
		case <-ctx.Done():
			return
		}
	}
}

// reportProgress calls OnBacklog if a loop is backlogged, and Heartbeat unless one is stuck. The first loops are those
// of the Devices.
func (r *Router) reportProgress(now time.Time, loops []*loopProgress) {
	stuck, backlogged := false, false
	for i, loop := range loops {
		stuck = loop.checkStuck() || stuck
		backlogged = loop.backlogged.Swap(false) && i < len(r.Devices) || backlogged
	}
	if r.OnBacklog != nil && backlogged {
		r.OnBacklog(now)
	}
	if r.Heartbeat != nil && !stuck {
		r.Heartbeat(now)
	}
}

// allDevices returns the devices of each kind.
func (r *Router) allDevices() [][]Device {
	if r.Link == nil {
		return [][]Device{r.Devices, r.Uplinks}
	}
	return [][]Device{r.Devices, r.Uplinks, {r.Link}}
}

func (r *Router) closeDevices() {
	for _, d := range slices.Concat(r.allDevices()...) {
		d.Close()
	}
}

// An output is a kind of destination.
type output uint8

const (
	toDevice output = iota
	toUplink
	toLink
	toNetwork
	nowhere
)

// outputs are the destinations of the packets from one queue. Packets for a nil one are dropped.
type outputs [nowhere]Writer

func (r *Router) outputsFor(i int) outputs {
	p := outputs{toDevice: r.Devices[i%len(r.Devices)], toNetwork: r.Replies}
	if len(r.Uplinks) > 0 {
		p[toUplink], p[toLink] = r.Uplinks[i%len(r.Uplinks)], r.Uplinks[i%len(r.Uplinks)]
	}
	if r.Link != nil {
		p[toLink] = r.Link
	}
	return p
}

func outputOf(p *Packet) output {
	switch {
	case p.Verdict == ToStack:
		return toDevice
	case p.Verdict == ToPeer && p.Mode == L2:
		return toLink
	case p.Verdict == ToPeer:
		return toUplink
	case p.Verdict == ToNetwork:
		return toNetwork
	}
	return nowhere
}

// readLoop reads from one device until it fails.
func (r *Router) readLoop(d Device, out outputs, batches *loopProgress) error {
	pkts := NewPackets(maxBatch, MaxPacket)
	sorted := make([]Packet, 0, maxBatch)
	// With a shared queue, another loop could send a later fragment before this one has sent the first. A peer with BPF
	// would drop it.
	var ready readyQueue
	for {
		for i := range pkts {
			pkts[i].Peer, pkts[i].Mode = 0, NoPath // only an uplink sets them
		}
		n, err := d.Read(pkts)
		if err != nil {
			return fmt.Errorf("dpr: reading packets: %w", err)
		}
		batches.steps.Add(1)
		now := time.Now()
		batches.recordBatch(n, now)
		r.Engine.process(pkts[:n], now, &ready)
		for n > 0 {
			if err := out.write(pkts[:n], sorted); err != nil {
				return fmt.Errorf("dpr: writing packets: %w", err)
			}
			n = r.Engine.takeDeferred(pkts, now, &ready)
		}
		batches.steps.Add(1)
	}
}

// sendWhenDue sends the SYNs and fragments whose time comes while no packet does, until ctx is done or a device fails.
func (r *Router) sendWhenDue(ctx context.Context, out outputs) error {
	const batch = 4
	pkts, sorted, t := NewPackets(batch, MaxPacket), make([]Packet, 0, batch), &r.Engine.handshakes
	timer := time.NewTimer(0)
	for {
		timer.Stop()
		if r.Engine.ready.length.Load() > 0 {
			timer.Reset(0)
		} else if due := t.due.Load(); due != 0 {
			timer.Reset(time.Duration(due) - r.Engine.clock(time.Now()))
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.wake:
		case <-timer.C:
			if err := out.write(pkts[:r.Engine.TakeDeferred(pkts, time.Now())], sorted); err != nil {
				return fmt.Errorf("dpr: writing packets: %w", err)
			}
		}
	}
}

// write sends the packets by verdict, and keeps their order. sorted is scratch space.
func (p *outputs) write(pkts, sorted []Packet) error {
	for i, to := range p {
		sorted = sorted[:0]
		for j := range pkts {
			if outputOf(&pkts[j]) == output(i) {
				sorted = append(sorted, pkts[j])
			}
		}
		if len(sorted) == 0 || to == nil {
			continue
		}
		if _, err := to.Write(sorted); err != nil {
			return err
		}
	}
	return nil
}
