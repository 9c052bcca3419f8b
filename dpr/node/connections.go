package node

import (
	"cmp"
	"context"
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/lb"
)

// Connections implements [Node.Connections].
func (n *router) Connections() (iter.Seq[dpr.FlowInfo], error) {
	s := n.current.Load()
	var peers []netip.Addr
	for _, p := range n.view.Load().cluster.Peers {
		peers = append(peers, p.Frontends...)
	}
	served, err := n.flows.ServedFlows(context.Background(), peers, s.frontendAddrs())
	if err != nil {
		return nil, err
	}
	listed := time.Now()
	return func(yield func(dpr.FlowInfo) bool) {
		for i := range served {
			f := &served[i]
			service := s.serviceOf(f)
			if service == "" {
				continue
			}
			info := dpr.FlowInfo{Service: service, Proto: f.Proto, FlowKey: f.FlowKey, Inner: f.Inner, State: f.State, Idle: f.Idle}
			if n.host.datapathKind == BPF {
				info.Started = listed.Add(-f.Age)
			}
			if !yield(info) {
				return
			}
		}
		for f := range n.engine.Control().DescribeFlows(time.Now()) {
			if f.Peer == "" && !f.PeerGone { // the datapath has listed it
				continue
			}
			if !yield(f) {
				return
			}
		}
	}, nil
}

// serviceOf returns the name of the service of a flow that this host serves, or "" if there is none. Among
// services that share its port, the address at which it is served decides.
func (s *setup) serviceOf(f *dpr.FlowRecord) (name string) {
	own := cmp.Or(f.Inner.Frontend, f.Frontend).Addr()
	for _, list := range [][]Service{s.Services, s.formerServices} {
		for i := range list {
			if list[i].Proto != f.Proto || !list[i].hasPort(f.Frontend.Port()) {
				continue
			}
			if subnet.Covered(list[i].Addrs, own) {
				return list[i].Name
			}
			name = cmp.Or(name, list[i].Name)
		}
	}
	return name
}

// HashFlow implements [Node.HashFlow].
func (n *router) HashFlow(proto dpr.Proto, key dpr.FlowKey) lb.Flow {
	return n.engine.Control().Hash(cmp.Or(proto, dpr.TCP), key)
}
