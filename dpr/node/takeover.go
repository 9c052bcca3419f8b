package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/carom-dpr/carom/internal/cluster"
	"github.com/carom-dpr/carom/internal/linux/network"
	"github.com/carom-dpr/carom/internal/packet/subnet"
	loadinfo "github.com/carom-dpr/carom/internal/reports"
	"github.com/carom-dpr/carom/internal/status"
)

// This file has the network side of takeovers. The decisions are made in package cluster.

// Forget implements [Node.Forget].
func (n *router) Forget(host string) error {
	switch p := n.view.Load().cluster.Peer(host); {
	case host == n.cfg.ID:
		return fmt.Errorf("node: %q is this host: stop its router, and remove it", host)
	case p == nil:
		return fmt.Errorf("node: no other host is called %q", host)
	case p.State == cluster.Alive:
		return fmt.Errorf("node: host %q still reports: stop its router first", host)
	}
	ctx, cancel := context.WithTimeout(context.Background(), syncTimeout)
	defer cancel()
	if n.postRetirement(ctx, host) != nil {
		return fmt.Errorf("node: host %q cannot be forgotten, since this node is not running", host)
	}
	return nil
}

func (n *router) postRetirement(ctx context.Context, host string) error {
	return n.postEvent(ctx, cluster.Event{Request: cluster.Request{Kind: cluster.Retire, Peer: host}})
}

// announceTakeovers makes the network deliver the packets for the addresses that this host has taken over, and
// lists the takeovers in its reports.
func (l *loop) announceTakeovers(before, out *cluster.Output) {
	if owners := listOwners(out); !slices.Equal(owners, listOwners(before)) {
		l.table.SetTakeovers(owners)
	}
	var taken []netip.Addr
	for i := range out.Peers {
		if t := &out.Peers[i].Takeover; t.IsAnnounced() {
			taken = append(taken, t.Addrs...)
		}
	}
	if err := l.host.Network.SetProxied(taken); err != nil && l.loggedErrors.IsNew(err.Error(), out.Now) {
		l.cfg.Logger.Error("cannot proxy the addresses of unreachable hosts", "err", err)
	}
	if ended := listEndedInheritances(before, out); len(ended) > 0 {
		l.host.Network.AnnounceOwners(ended)
	}
	changed := !slices.Equal(taken, l.announced)
	if !changed && !out.Announce && !out.Reroute {
		return
	}
	l.announced = taken
	// It must not attract the packets for addresses that it has lost.
	present := slices.DeleteFunc(l.current.Load().frontendAddrs(), l.view.Load().own.IsLost)
	if out.Announce {
		if err := l.host.Network.Announce(slices.Concat(present, taken)); err != nil {
			l.cfg.Logger.Warn("cannot announce addresses to the neighbours", "addrs", present, "err", err)
		}
	}
	if out.Reroute {
		l.mover.setAddrs(l.ctx, nil) // so that all are moved again
	}
	if changed || out.Reroute {
		l.mover.setAddrs(l.ctx, slices.Concat(present, taken))
	}
}

// listEndedInheritances returns the addresses that an earlier router had taken over, and that this one has
// just decided not to keep. The neighbours still send their packets here.
func listEndedInheritances(before, out *cluster.Output) (ended []netip.Addr) {
	for i := range before.Peers {
		was := &before.Peers[i]
		if was.Takeover.Phase != cluster.Inherited {
			continue
		}
		for _, a := range was.Takeover.Addrs {
			if p := out.Peer(was.ID); p == nil || !slices.Contains(p.Takeover.Addrs, a) {
				ended = append(ended, a)
			}
		}
	}
	return ended
}

// listOwners returns the IDs of the hosts that this one has taken over.
func listOwners(out *cluster.Output) (ids []string) {
	for i := range out.Peers {
		if p := &out.Peers[i]; p.Takeover.Phase != cluster.Idle {
			ids = append(ids, p.ID)
		}
	}
	return ids
}

// sharesLink reports whether a standby shares one of this host's networks with the owner of some addresses.
func (n *router) sharesLink(owner, standby *loadinfo.Member) bool {
	return slices.ContainsFunc(owner.Frontends, func(a netip.Addr) bool {
		network := n.host.Network.OnLinkPrefix(a)
		return n.cfg.MoveAddr != nil || network.Contains(standby.Node.Addr()) || slices.ContainsFunc(standby.Frontends, network.Contains)
	})
}

// probeAddrs returns those of an unreachable host's addresses that this host may take over, and that no
// neighbour uses. It probes all at once, since each free one takes a timeout.
func (n *router) probeAddrs(ctx context.Context, owner loadinfo.Member) (free []netip.Addr, ownerIsUp bool) {
	link, permitted := n.host.Network, n.permittedAddrs(owner)
	free = make([]netip.Addr, len(permitted))
	var probing sync.WaitGroup
	for i, a := range permitted {
		probing.Go(func() {
			if !link.IsAddrInUse(ctx, a) {
				free[i] = a
			}
		})
	}
	probing.Wait()
	free = slices.DeleteFunc(free, func(a netip.Addr) bool { return !a.IsValid() })
	// A host that has lost its node address is unreachable, even if it keeps others.
	lostNode := slices.Contains(free, owner.Node.Addr()) && link.OnLinkPrefix(owner.Node.Addr()).IsValid()
	return free, len(free) < len(permitted) && !lostNode
}

// permittedAddrs returns the addresses of an unreachable host that this one may take over.
func (n *router) permittedAddrs(owner loadinfo.Member) []netip.Addr {
	silent := slog.New(slog.DiscardHandler) // the problems were logged when the host joined
	owners, err := n.view.Load().own.FilterPeers(n.host.Network, map[string]loadinfo.Member{owner.ID: owner}, silent)
	if err != nil {
		n.cfg.Logger.Error("cannot find out which addresses of an unreachable host may be taken over", "host", owner.ID, "err", err)
		return nil
	}
	return slices.DeleteFunc(owners[owner.ID].Frontends, func(a netip.Addr) bool {
		if subnet.Is(a) {
			a = owner.Node.Addr() // a prefix is routed to its host
		}
		return n.cfg.MoveAddr == nil && (!n.host.Network.OnLinkPrefix(a).IsValid() || n.host.Network.CheckProxy(a) != nil)
	})
}

// explainNoTakeover says why this host cannot take over although it is configured to, or returns "".
func explainNoTakeover(c *Config, link network.Stack) string {
	if c.NoTakeover || c.MoveAddr != nil {
		return ""
	}
	for _, a := range c.frontendAddrs() {
		if err := link.CheckProxy(a); err != nil {
			return fmt.Sprintf("this host cannot take over addresses on the network of %v: %v", a, err)
		}
	}
	return ""
}

// describeCluster fills in what a status says about other hosts.
func (n *router) describeCluster(s *status.Status, out *cluster.Output) {
	now := time.Now()
	s.Members = slices.DeleteFunc(n.table.Members(now), func(m loadinfo.Member) bool {
		p := out.Peer(m.ID)
		return p != nil && (p.State == cluster.Left || !p.Reporting)
	})
	s.NoTakeover = explainNoTakeover(&n.current.Load().Config, n.host.Network)
	s.SyncFailed = slices.Collect(maps.Keys(out.Unverified))
	for i := range out.Peers {
		p := &out.Peers[i]
		if !p.Reporting && p.State != cluster.Left {
			m := *p.Member
			m.State, m.Age = loadinfo.Down, now.Sub(p.LastReport)
			s.Members = append(s.Members, m)
		}
		switch {
		case p.State == cluster.Dead:
			s.Dead = append(s.Dead, p.ID)
		case p.State == cluster.Unreachable:
			s.Unreachable = append(s.Unreachable, p.ID)
		case p.SyncFailed:
			s.SyncFailed = append(s.SyncFailed, p.ID)
		}
	}
	slices.SortFunc(s.Members, func(a, b loadinfo.Member) int { return cmp.Compare(a.ID, b.ID) })
	slices.Sort(s.SyncFailed)
	s.SyncFailed, s.Takeovers = slices.Compact(s.SyncFailed), n.listTakeovers(out, now)
}

// listTakeovers returns the takeovers of this host, and those that peers report.
func (n *router) listTakeovers(out *cluster.Output, now time.Time) (list []status.Takeover) {
	for i := range out.Peers {
		owner := &out.Peers[i]
		why := fmt.Sprintf("silent for %v", now.Sub(owner.LastReport).Round(time.Second))
		if owner.State == cluster.Dead {
			why = "dead: " + why
		}
		if t := &owner.Takeover; t.IsAnnounced() {
			list = append(list, status.Takeover{Host: owner.ID, By: n.cfg.ID, Addrs: t.Addrs, Since: t.Since, Why: why})
		}
		id := loadinfo.HashHost(owner.ID)
		for j := range out.Peers {
			if by := &out.Peers[j]; by.State == cluster.Alive && slices.Contains(by.Takeovers, id) {
				list = append(list, status.Takeover{Host: owner.ID, By: by.ID, Why: why})
			}
		}
	}
	return list
}
