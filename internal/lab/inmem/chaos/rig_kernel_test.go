package chaos

import (
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/flow"
	"github.com/carom-dpr/carom/internal/lab/fakekernel"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A kernel is one boot of a host. This file has the way of its packets, and rig_server_test.go has its
// sockets. The callers of its methods hold the world's lock.
type kernel struct {
	w               *world
	host            *host
	isOff           bool
	router          *process // nil while none runs
	rules           *fakekernel.Rules
	sockets         map[dpr.FlowKey]*socket
	persistenceFile []byte // as the last router has left it in /run

	// The guard of the boot drops SYNs, datagrams and resets until these times.
	holdsSYNs, holdsDatagrams, dropsResets time.Time
}

const guardTimeout = time.Minute // the default of "carom guard"

func newKernel(h *host) *kernel {
	now := time.Now()
	return &kernel{
		w:              h.w,
		host:           h,
		sockets:        make(map[dpr.FlowKey]*socket),
		holdsSYNs:      now.Add(flow.MaxHold),
		holdsDatagrams: now.Add(flow.MaxHold),
		dropsResets:    now.Add(guardTimeout),
		rules:          fakekernel.NewRules(),
	}
}

func parse(pkt []byte) (h header.Packet) {
	h.Parse(pkt)
	return h
}

// applyRules gives the router its copy of a packet if the verdict says so, and reports whether the packet goes on.
func (k *kernel) applyRules(judge func([]byte) fakekernel.Verdict, pkt []byte) (passes bool) {
	verdict := judge(pkt)
	if verdict&fakekernel.Captured != 0 && k.router != nil {
		k.router.tun.Put(pkt)
	}
	return verdict&fakekernel.Passed != 0
}

// receive takes a packet from the LAN through the guard and the rules.
func (k *kernel) receive(pkt []byte) {
	h := parse(pkt)
	isHeldSYN := h.TCPFlags == header.SYN && lasts(k.holdsSYNs)
	isHeldDatagram := h.Proto == header.ProtoUDP && lasts(k.holdsDatagrams)
	if h.Destination().Addr() == k.host.addr && (isHeldSYN || isHeldDatagram) {
		return
	}
	if k.applyRules(k.rules.Arrive, pkt) {
		k.deliver(pkt)
	}
}

// output takes a packet from this host's stack through the guard and the rules.
func (k *kernel) output(pkt []byte) {
	h := parse(pkt)
	if h.TCPFlags&header.RST != 0 && lasts(k.dropsResets) {
		return
	}
	if k.applyRules(k.rules.Leave, pkt) {
		k.w.route(k, h.Destination().Addr(), pkt)
	}
}
