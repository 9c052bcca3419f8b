package node

import (
	"cmp"
	"context"
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	"github.com/carom-dpr/carom/lb"
)

// Connections iterates over the current connections and UDP flows of this host's services, in no particular order. It
// yields those that this host serves, whichever their entry host is (their Peer is empty), and those that it has
// redirected. An error means that the kernel cannot list its connections. On a busy host it takes a tenth of a second.
func (n *Node) Connections() (iter.Seq[dpr.FlowInfo], error) {
	s := n.current.Load()
	var peers []netip.Addr
	for _, p := range n.view.Load().cluster.Peers {
		peers = append(peers, p.Frontends...)
	}
	served, err := n.lister.ServedFlows(context.Background(), n.host.Datapath, sortUnique(peers), s.frontendAddrs())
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
		for f := range n.engine.Flows(time.Now()) {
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
func (s *setup) serviceOf(f *enginectl.Flow) (name string) {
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

// HashFlow returns the hashes of a connection, as policies see them. Protocol 0 means TCP. The result is the
// same on all hosts of a cluster.
func (n *Node) HashFlow(proto dpr.Proto, key dpr.FlowKey) lb.Flow {
	return enginectl.Of(n.engine).Hash(cmp.Or(proto, dpr.TCP), key)
}
