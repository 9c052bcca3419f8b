package node

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/internal/cadence"
	"github.com/carom-dpr/carom/internal/frontends"
	"github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/resolve"
)

const (
	// resolveInterval is the time between two lookups of the names in Config.Peers.
	resolveInterval = 15 * time.Second
	// resolveTimeout limits a lookup that a start or a reload waits for.
	resolveTimeout = 2 * time.Second
)

// peerNames returns the names in Peers. A Transport looks them up by itself.
func (c *Config) peerNames() (names []string) {
	for _, peer := range c.Peers {
		if _, name, _ := resolve.ParsePeer(peer, c.ReportPort); name != "" && c.Transport == nil {
			names = append(names, name)
		}
	}
	return names
}

// listedPeers returns the addresses in Peers, and those of its names that a peer can have.
func (c *Config) listedPeers() (list []netip.AddrPort) {
	for _, peer := range c.Peers {
		addr, name, _ := resolve.ParsePeer(peer, c.ReportPort) // it was validated
		if name == "" {
			list = append(list, addr)
			continue
		}
		for _, a := range c.resolver.Addrs(name) {
			// A host's own name often leads to a loopback address.
			if to := netip.AddrPortFrom(a, c.ReportPort); frontends.IsUnicast(a) && !a.IsLoopback() && !slices.Contains(list, to) {
				list = append(list, to)
			}
		}
	}
	return list
}

// reportTargets returns the destinations of reports. It leaves out this host's own address, so that the node
// is not woken by its own reports, unless there is no other.
func (c *Config) reportTargets() []netip.AddrPort {
	own := netip.AddrPortFrom(c.Addr.Unmap(), c.ReportPort)
	others := slices.DeleteFunc(c.listedPeers(), func(a netip.AddrPort) bool {
		return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) == own
	})
	if len(others) == 0 {
		return []netip.AddrPort{own}
	}
	return others
}

// resolvePeerNames looks up the names in Peers, for at most limit.
func (c *Config) resolvePeerNames(ctx context.Context, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	family := "ip6"
	if c.Addr.Unmap().Is4() {
		family = "ip4"
	}
	c.resolver.Refresh(ctx, family, c.peerNames(), c.Logger)
}

// watchPeerNames sends reports to wherever the names in Peers lead, until ctx is done.
func (n *router) watchPeerNames(ctx context.Context) (err error) {
	for ; ctx.Err() == nil && err == nil; cadence.Sleep(ctx, resolveInterval) {
		n.current.Load().resolvePeerNames(ctx, resolveInterval)
		n.locked(func() {
			s := n.current.Load()
			s.resolver.Retain(s.peerNames())
			err = n.setTargets(s)
		})
	}
	return err
}

// setTargets tells the transport where reports go, or through which hosts it finds the others. The caller holds mu.
func (n *router) setTargets(s *setup) error {
	if g, ok := n.transport.(interface{ SetSeeds([]string) error }); ok { // this package must not link gossip
		return g.SetSeeds(s.Peers)
	}
	if b, ok := n.transport.(*reports.Broadcaster); ok && s.Transport == nil {
		return b.SetTargets(s.reportTargets())
	}
	return nil
}
