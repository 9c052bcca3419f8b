package flowsync

import (
	"context"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/rpc"
)

// A ReleaseRequest names the flows that an entry host can place anew: those of a service at its frontends.
type ReleaseRequest struct {
	Service   string       `json:"service"`
	Frontends []netip.Addr `json:"frontends"`
}

// Release returns the requested UDP flows that this host's server has never answered, and stops counting them.
// The flows of direct clients stay.
func (s *Syncer) Release(ctx context.Context, own *frontends.Own, r ReleaseRequest) ([]Group, error) {
	flows, err := s.lister.ServedFlows(ctx, s.datapath, r.Frontends, r.Frontends)
	flows = slices.DeleteFunc(flows, func(f dpr.FlowRecord) bool {
		return !f.Unreplied || serviceOf(&f, own.Services) != r.Service || s.engine.Control().ListsAsDirect(r.Service, f.Client.Addr())
	})
	for i := range flows {
		s.datapath.ReleaseFlow(flows[i].FlowKey)
	}
	return groupFlows(flows), err
}

// MoveUnreplied asks a peer, or this host itself, to release its unanswered UDP flows, so that they are placed
// anew. If the request fails, the flows stay until the next call.
func (s *Syncer) MoveUnreplied(ctx context.Context, own *frontends.Own, from rpc.Target, r ReleaseRequest) {
	var released []Group
	host := s.engine.Control().PeerID(from.ID)
	if from.ID == own.ID {
		released, _ = s.Release(ctx, own, r)
	} else if host == dpr.NoPeer || s.call(ctx, from, PathRelease, r, &released) != nil {
		return
	}
	for _, g := range released {
		for _, client := range g.Clients {
			s.engine.Control().UnbindFlow(dpr.FlowKey{Client: client, Frontend: g.Frontend}, host)
		}
	}
}
