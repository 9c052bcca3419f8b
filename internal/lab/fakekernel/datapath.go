package fakekernel

import (
	"context"
	"net/netip"
	"os"
	"sync"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/datapath/userspace"
	"github.com/carom-dpr/carom/internal/routine/cadence"
)

// A Datapath is one router's datapath in user space: the real journal of flows, on the model. It sends no probes.
type Datapath struct {
	*userspace.Flows
	rules *Rules

	inherited     datapath.State
	inheritedWait time.Time
}

// Open returns a datapath with all that the last router has left in the rules.
func Open(r *Rules, sockets userspace.Sockets) (*Datapath, error) {
	d := &Datapath{Flows: userspace.NewFlows(r, sockets, sockets), rules: r, inherited: r.State()}
	d.inheritedWait = time.Now().Add(r.listTimesLeft(awaited)[dpr.FlowKey{}]) // That set has only the zero key.
	return d, d.Load()
}

// InheritedCheckpoint implements datapath.Datapath.
func (d *Datapath) InheritedCheckpoint() []byte { return d.inherited.Checkpoint }

// InheritedWait implements datapath.Datapath.
func (d *Datapath) InheritedWait(service string) datapath.Wait {
	if t := d.inherited.Treatments[service]; t.NeedsRouter {
		return datapath.Wait{Until: d.inheritedWait, IsBrief: t.WaitsBriefly}
	}
	return datapath.Wait{}
}

// Apply implements datapath.Datapath.
func (d *Datapath) Apply(s datapath.State) error {
	d.Prepare(s)
	d.rules.Apply(s)
	d.Restore(s.Peers)
	return nil
}

// Heartbeat implements datapath.Datapath.
func (d *Datapath) Heartbeat() { d.rules.Heartbeat() }

// FailOpen implements datapath.Datapath.
func (d *Datapath) FailOpen() { d.rules.FailOpen() }

// Run implements datapath.Datapath.
func (d *Datapath) Run(ctx context.Context) error {
	const scanInterval = 5 * time.Second
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { must(d.Flows.Run(ctx)) })
	for ; ctx.Err() == nil; cadence.Sleep(ctx, scanInterval) {
		_, err := d.AdoptConnections(func(netip.Addr) bool { return false })
		must(err)
	}
	return nil
}

// must fails the test at an error for which the model gives no cause.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

// Close implements datapath.Datapath. It always leaves the rules for the next router.
func (d *Datapath) Close() error {
	d.rules.EndFreshness()
	return nil
}

// A TUN is the dpr.Device between a router and its kernel. Any goroutines may call its methods.
type TUN struct {
	dpr.Writer // delivers to the host's stack
	queue      chan []byte
	closed     chan struct{}
	closeOnce  sync.Once
}

// NewTUN returns a TUN that writes to a host's stack.
func NewTUN(stack dpr.Writer) *TUN {
	return &TUN{Writer: stack, queue: make(chan []byte, 1024), closed: make(chan struct{})}
}

// Put queues a captured packet for Read, and keeps its memory. A full queue drops the packet.
func (t *TUN) Put(pkt []byte) {
	select {
	case t.queue <- pkt:
	default:
	}
}

// Read implements dpr.Device.
func (t *TUN) Read(pkts []dpr.Packet) (int, error) {
	select {
	case <-t.closed:
		return 0, os.ErrClosed
	case pkt := <-t.queue:
		buf := pkts[0].Buf
		pkts[0] = dpr.Packet{Buf: buf, Off: dpr.Headroom, Len: copy(buf[dpr.Headroom:], pkt)}
		return 1, nil
	}
}

// Close implements dpr.Device.
func (t *TUN) Close() error {
	t.closeOnce.Do(func() { close(t.closed) })
	return nil
}
