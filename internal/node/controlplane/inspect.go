package controlplane

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/inspect/doctor"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/node/dialer"
	"github.com/carom-dpr/carom/internal/node/spec"
	"github.com/carom-dpr/carom/lb"
)

// pathInspect is the prefix of the paths of the inspector on the control channel.
const pathInspect = "/inspect"

// Members implements inspect.Source.
func (r *Run) Members() []reports.Member {
	return r.table.Members(time.Now())
}

// Call implements inspect.Source.
func (r *Run) Call(ctx context.Context, host, path string, request, response any) error {
	return r.callProgram(ctx, host, pathInspect+path, request, response)
}

// CollectChoices implements inspect.Source.
func (r *Run) CollectChoices() { r.engine.Control().CollectChoices(time.Now()) }

// DialPlan returns the latest plan for the program's connections to a service, or nil.
func (r *Run) DialPlan(service string) *dialer.Plan { return r.state.Load().DialPlans[service] }

// HashFlow implements inspect.Source.
func (r *Run) HashFlow(proto dpr.Proto, key dpr.FlowKey) lb.Flow {
	return r.engine.Control().Placement.Hash(proto, key)
}

// BoundTo implements inspect.Source.
func (r *Run) BoundTo(proto dpr.Proto, client netip.Addr, frontend netip.AddrPort) (id string, isBound bool) {
	key := dpr.FlowKey{Client: netip.AddrPortFrom(client, 0), Frontend: frontend}
	if host, found := r.engine.Control().Bindings.Find(proto, key, time.Now()); found {
		return cmp.Or(host.ID, r.firstSpec.ID), true
	}
	return "", false
}

// IsDirect implements inspect.Source.
func (r *Run) IsDirect(service string, client netip.Addr) (isListed, isPeer bool) {
	balancesPeers := slices.ContainsFunc(r.state.Load().spec.Services, func(s spec.Service) bool {
		return s.Name == service && s.BalancePeers
	})
	isListed = r.engine.Control().Placement.Constraints(service).ListsAsDirect(client)
	isPeer = !balancesPeers && r.engine.Control().Placement.IsPeerAddr(client)
	return isListed, isPeer
}

// ServerConns implements inspect.Source.
func (r *Run) ServerConns() ([]network.ServerConn, error) {
	return r.parts.Network.ServerConns(r.state.Load().spec.Endpoints(nil))
}

// Ping implements inspect.Source.
func (r *Run) Ping(ctx context.Context, node netip.AddrPort) doctor.Reply {
	pinging, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	responded, refused := r.channel.Ping(pinging, node)
	link := r.parts.Network
	isOnLink := link.OnLinkPrefix(node.Addr()).IsValid()
	switch {
	case refused:
		return doctor.Refused
	case responded:
		return doctor.Accepted
	case isOnLink && link.IsAddrInUse(ctx, node.Addr()) && !link.IsAnsweredByNetwork(ctx, node.Addr()):
		return doctor.OnlyARP
	}
	return doctor.NoReply
}

// FindImpostors implements inspect.Source.
func (r *Run) FindImpostors(ctx context.Context, peer *reports.Member) (found doctor.Impostors) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	found.Proxy = r.channel.IsIntercepted(ctx, targetOf(peer))
	if r.firstSpec.MoveAddr == nil && !r.firstSpec.NoTakeover {
		found.Network = slices.ContainsFunc(peer.Frontends, func(a netip.Addr) bool { return r.parts.Network.IsAnsweredByNetwork(ctx, a) })
	}
	return found
}

// IsIsolated implements inspect.Source.
func (r *Run) IsIsolated(ctx context.Context) bool {
	return r.parts.Network.IsIsolated(ctx)
}
