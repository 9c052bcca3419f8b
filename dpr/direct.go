package dpr

import (
	"net/netip"
	"slices"
)

// A direct client means the very host that it dials, as a monitoring system does.

// isDirect reports whether a flow's client means this host, so that no other host may serve the flow.
func (c *callState) isDirect(j *job) bool {
	isFromPeer := c.balancer.PeersAreDirect && c.view.isPeerAddr(&j.hdr.Src)
	meansOwner := isFromPeer || c.balancer.listsAsDirect(j.hdr.Source().Addr())
	return meansOwner && !slices.Contains(c.balancer.TakenOver, c.view.addrs[j.key.Addr])
}

func (c *balancer) listsAsDirect(client netip.Addr) bool {
	return slices.ContainsFunc(c.Direct, func(p netip.Prefix) bool { return p.Contains(client) })
}

// ListsAsDirect reports whether a service lists a client as direct.
func (e control) ListsAsDirect(name string, client netip.Addr) bool {
	return slices.ContainsFunc(e.view.Load().services, func(s *service) bool {
		return s != nil && s.Name == name && s.currentBalancer().listsAsDirect(client)
	})
}
