package inspect

import (
	"context"
	"fmt"

	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// A drainRequest says what a host should stop doing.
type drainRequest struct {
	status.Drain
	// By is the host that made the request. HTTP clients may leave it empty.
	By string `json:"requested_by"`
}

// describeDrain returns the log's message for a drain.
func describeDrain(d status.Drain) string {
	switch {
	case d.NoNewFlows && d.NoRedirects:
		return "this host takes no new connections, and redirects none"
	case d.NoNewFlows && d.MovesBoundClients:
		return "this host takes no new connections, not even of its bound clients"
	case d.NoNewFlows:
		return "this host takes no new connections, except those of its bound clients"
	case d.NoRedirects:
		return "this host redirects no connections"
	}
	return "this host takes connections again"
}

var drainRPC = procedure[drainRequest, Host]{path: "/drain", respond: (*run).drain}

// drain makes this host stop doing what the request says, and resume everything else.
func (r *run) drain(ctx context.Context, request drainRequest) (Host, error) {
	if request.By != "" && !reports.ValidID(request.By) {
		return Host{}, fmt.Errorf("the request is by %q, which is no valid ID", request.By)
	}
	r.draining.Lock()
	defer r.draining.Unlock()
	if err := r.node.Drain(request.Drain); err != nil {
		return Host{}, err
	}
	r.Log.Info(describeDrain(request.Drain), "event", "drain", "by", request.By)

	// The change holds even if it cannot be saved, since a host with a full disk may well need a drain.
	if save := r.extras.Load().SaveDrain; save != nil {
		if err := save(request.Drain); err != nil {
			r.Log.Warn("the next router will not know of this change", "err", err)
			return Host{}, fmt.Errorf("%s has made the change, but a restart of its router would undo it: %w: fix that, and repeat the command", r.id, err)
		}
	}
	return r.viewSelf(ctx, struct{}{})
}
