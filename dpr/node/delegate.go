package node

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/control"
	"github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/lb"
	"github.com/carom-dpr/carom/loadinfo"
)

// running returns the router, or why there is none.
func (n *Node) running() (*router, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.router, n.alone
}

// State returns the state that this host reports: joining, up or draining. A host that drains says so even while it joins.
func (n *Node) State() reports.State {
	if r, _ := n.running(); r != nil {
		return r.view.Load().state()
	}
	return reports.Down
}

// Table returns the node's load table, which is the same for as long as the node lives. An rrdns.Server takes it, and a
// program can report its objects or resources there.
func (n *Node) Table() *loadinfo.Table { return &n.table }

// Connections iterates over the current connections and UDP flows of this host's services, in no particular order. It
// yields those that this host serves, whichever their entry host is (their Peer is empty), and those that it has
// redirected. An error means that the kernel cannot list its connections. On a busy host it takes a tenth of a second.
func (n *Node) Connections() (iter.Seq[dpr.FlowInfo], error) {
	r, why := n.running()
	if r == nil {
		return nil, why
	}
	return r.Connections()
}

// HashFlow returns the hashes of a connection, as policies see them. Protocol 0 means TCP. The result is the
// same on all hosts of a cluster.
func (n *Node) HashFlow(proto dpr.Proto, key dpr.FlowKey) lb.Flow {
	if r, _ := n.running(); r != nil {
		return r.engine.Control().Hash(cmp.Or(proto, dpr.TCP), key)
	}
	return lb.Flow{}
}

// BoundTo returns the ID of the host to which [Service.Persistence] binds a client, for one of
// this host's frontends. Protocol 0 means TCP.
func (n *Node) BoundTo(proto dpr.Proto, client netip.Addr, frontend netip.AddrPort) (host string, isBound bool) {
	if r, _ := n.running(); r != nil {
		key := dpr.FlowKey{Client: netip.AddrPortFrom(client, 0), Frontend: frontend}
		if c, found := r.engine.Control().FindTemplate(cmp.Or(proto, dpr.TCP), key); found {
			return cmp.Or(c.ID, r.cfg.ID), true
		}
	}
	return "", false
}

// Call posts a request to a path of another host's Config.Handler, and waits up to 10 seconds for the response.
// host is that host's ID. Request and response are sent as JSON; response is a pointer, or nil if only success
// matters. If the handler calls http.Error, the returned error contains its text. A request may arrive twice.
// All calls to a host share two connections, and a tenth of a processor there; they never delay the node's own calls.
// The response is only as trustworthy as the host that sent it.
func (n *Node) Call(ctx context.Context, host, path string, request, response any) error {
	r, why := n.running()
	if r == nil {
		return why
	}
	m := r.table.Member(host, time.Now())
	if !m.Node.IsValid() {
		return fmt.Errorf("node: no other host is called %q", host)
	}
	return r.channel.Call(orBackground(ctx), control.Target{ID: m.ID, Addr: m.Node, Lane: control.ProgramLane}, pathHandler+path, request, response)
}

// Forget retires a host that will not return, as [Remove] on that host would have. Its addresses are no
// longer taken over, the connections that need it are reset, and it stops counting when hosts judge whether
// the network has failed. The other hosts learn of it within a second, or when they are back. If the host
// reports again, it joins like a new one.
//
// Forget fails if the host is unknown or still reports. It does not wait for the effects.
func (n *Node) Forget(host string) error {
	r, why := n.running()
	if r == nil {
		return why
	}
	switch p := r.view.Load().cluster.Peer(host); {
	case host == r.cfg.ID:
		return fmt.Errorf("node: %q is this host: stop its router, and remove it", host)
	case p == nil:
		return fmt.Errorf("node: no other host is called %q", host)
	case p.State == cluster.Alive:
		return fmt.Errorf("node: host %q still reports: stop its router first", host)
	}
	ctx, cancel := context.WithTimeout(context.Background(), syncTimeout)
	defer cancel()
	if r.inbox.postRetirement(ctx, host) != nil {
		return fmt.Errorf("node: host %q cannot be forgotten, since this node is not running", host)
	}
	return nil
}
