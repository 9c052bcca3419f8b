package memnet

import (
	"net/netip"
	"syscall"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/lab/fakekernel"
	"github.com/carom-dpr/carom/internal/lab/inmem/netstack"
)

// A kernel is one boot of a machine: its stack, and the steering rules around that.
type kernel struct {
	host  *machine
	stack *netstack.Host
	rules *fakekernel.Rules
}

// run steers the service's packets, in both directions, until the stack is closed.
func (k *kernel) run() {
	for {
		pkts := dpr.NewPackets(1, 2048)
		if _, err := k.stack.TUN().Read(pkts); err != nil {
			return
		}
		pkt := pkts[0].Bytes()
		judge := k.rules.Arrive
		var onward dpr.Writer = k.stack.TUN()
		if flow, _ := tcpFlow(pkt); flow[0].Addr() == k.host.frontend || flow[0].Addr() == k.host.addr {
			judge = k.rules.Leave
			onward = k.stack.Sender()
		}
		verdict := judge(pkt)
		if verdict&fakekernel.Passed != 0 {
			onward.Write(pkts)
		}
		if router := k.host.runningRouter(); router != nil && verdict&fakekernel.Captured != 0 {
			router.tun.Put(pkt)
		}
	}
}

// Write delivers a router's packets.
func (k *kernel) Write(pkts []dpr.Packet) (int, error) {
	k.stack.TUN().Write(pkts) // errors do not matter once the stack is closed
	return len(pkts), nil
}

// HasConnection implements userspace.Sockets.
func (k *kernel) HasConnection(c dpr.FlowKey, _ bool) bool {
	return k.stack.Connected(c.Frontend, c.Client)
}

// SocketStates implements userspace.Sockets.
func (k *kernel) SocketStates(list []dpr.FlowKey) ([]control.SocketState, error) {
	states := make([]control.SocketState, len(list))
	for i, c := range list {
		if states[i] = control.SocketGone; k.stack.Connected(c.Frontend, c.Client) {
			states[i] = control.SocketOpen
		}
	}
	return states, nil
}

// List implements userspace.Sockets.
func (k *kernel) List(each func(c dpr.FlowKey, closing bool)) error {
	k.host.awaitThaw()
	for own, remote := range k.stack.Connections() {
		each(dpr.FlowKey{Frontend: own, Client: remote}, false)
	}
	return nil
}

// Abort implements userspace.Sockets.
func (k *kernel) Abort(wanted func(dpr.FlowKey) bool) (int, error) {
	time.Sleep(time.Duration(k.host.abortTime.Load()))
	return k.stack.Abort(func(own, remote netip.AddrPort) bool {
		return wanted(dpr.FlowKey{Frontend: own, Client: remote})
	}), nil
}

// A routerDatapath is the datapath of one router, with the faults of its machine.
type routerDatapath struct {
	*fakekernel.Datapath
	host *machine
	tun  *fakekernel.TUN
}

// Heartbeat implements datapath.Datapath. A router that hangs or is ending sends none.
func (l *routerDatapath) Heartbeat() {
	if l.host.runningRouter() != nil {
		l.Datapath.Heartbeat()
	}
}

// ServedFlows implements datapath.Datapath.
func (l *routerDatapath) ServedFlows(peers, own []netip.Addr) ([]dpr.Flow, error) {
	if l.host.busy.Load() {
		return nil, syscall.EBUSY
	}
	flows, err := l.Flows.ServedFlows(peers, own)
	time.Sleep(time.Duration(l.host.listingTime.Load()))
	return flows, err
}
