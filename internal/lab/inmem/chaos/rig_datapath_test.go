package chaos

import (
	"maps"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/lab/fakekernel"
)

// A routerDatapath is a datapath that can send probes.
type routerDatapath struct {
	*fakekernel.Datapath
	p      *process
	tunnel dpr.Writer
}

// SendProbe does not pad the probe, since the LAN has no MTU.
func (d *routerDatapath) SendProbe(p *dpr.Packet, mode dpr.ForwardingMode, _ int) error {
	probe := *p
	probe.Mode = mode
	probe.Verdict = dpr.ToPeer
	out := d.tunnel
	switch mode {
	case dpr.NoPath:
		probe.Verdict = dpr.ToNetwork
		out = rawSocket{d.p}
	case dpr.L2:
		out = rawSocket{d.p}
	}
	_, err := out.Write([]dpr.Packet{probe})
	return err
}

// A socketTable implements userspace.Sockets. No socket stays in TIME_WAIT.
type socketTable struct{ p *process }

func (t socketTable) HasConnection(flow dpr.FlowKey, _ bool) (has bool) {
	t.p.act(func() { has = t.p.kernel.sockets[flow] != nil })
	return has
}

func (t socketTable) SocketStates(flows []dpr.FlowKey) ([]control.SocketState, error) {
	states := make([]control.SocketState, len(flows))
	t.p.act(func() {
		for i, flow := range flows {
			switch s := t.p.kernel.sockets[flow]; {
			case s == nil:
				states[i] = control.SocketGone
			case s.isOpen:
				states[i] = control.SocketOpen
			default:
				states[i] = control.SocketOpening
			}
		}
	})
	return states, nil
}

func (t socketTable) List(each func(flow dpr.FlowKey, isClosing bool)) error {
	isClosing := make(map[dpr.FlowKey]bool)
	t.p.act(func() {
		for flow, s := range t.p.kernel.sockets {
			if s.isOpen {
				isClosing[flow] = s.isClosing
			}
		}
	})
	for flow := range isClosing {
		each(flow, isClosing[flow])
	}
	return nil
}

func (t socketTable) Abort(isWanted func(dpr.FlowKey) bool) (int, error) {
	var flows []dpr.FlowKey
	t.p.act(func() { flows = slices.Collect(maps.Keys(t.p.kernel.sockets)) })
	flows = slices.DeleteFunc(flows, func(flow dpr.FlowKey) bool { return !isWanted(flow) })
	t.p.act(func() { t.p.kernel.abort(flows) })
	return len(flows), nil
}
