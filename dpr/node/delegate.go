package node

import (
	"context"
	"fmt"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/rpc"
	"github.com/carom-dpr/carom/loadinfo"
)

// running returns the router, or why there is none.
func (n *Node) running() (*router, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.router, n.alone
}

// Table returns the node's load table, which is the same for as long as the node lives. An rrdns.Server takes it, and a
// program can report its objects or resources there.
func (n *Node) Table() *loadinfo.Table { return &n.table }

// Call posts a request to a path of another host's Config.Handler, and waits up to 10 seconds for the response.
// host is that host's ID. Request and response are sent as JSON; response is a pointer, or nil if only success
// matters. If the handler calls http.Error, the returned error contains its text. A request may arrive twice.
// All calls to a host share two connections, and a tenth of a processor there; they never delay the node's own calls.
// Call refuses a response whose lists and maps would take more than 16 MiB of memory.
//
// Call is experimental: it may change in any release.
func (n *Node) Call(ctx context.Context, host, path string, request, response any) error {
	r, why := n.running()
	if r == nil {
		return why
	}
	return r.callProgram(orBackground(ctx), host, pathHandler+path, request, response)
}

// callProgram makes a call in the lane that never delays the router's own.
func (n *router) callProgram(ctx context.Context, host, path string, request, response any) error {
	addr := n.table.NodeAddr(host)
	if !addr.IsValid() {
		return fmt.Errorf("node: no other host is called %q", host)
	}
	return n.channel.Call(ctx, rpc.Target{ID: host, Addr: addr, Lane: rpc.ProgramLane}, path, request, response)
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
