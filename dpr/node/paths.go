package node

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/enginectl"
	"github.com/carom-dpr/carom/loadinfo"
)

// pathsEvery is how often a node reads the path MTUs to the peers in use. If an MTU shrinks, long packets are
// lost until the next reading. On a short path Linux retransmits a segment after 0.2, 0.6 and 1.4 s, so
// the second retransmission gets through.
const pathsEvery = 500 * time.Millisecond

// inUseFor is how long a peer is in use after its last flow of this host.
const inUseFor = 10 * time.Second

// findPeersInUse publishes the peers and NAT backends that serve flows of this host, or lately did. Only the paths
// to these are watched closely. The others take turns, so that they cost the same however many there are.
func (l *loop) findPeersInUse(now time.Time) {
	if l.used == nil {
		l.used = make(map[string]time.Time)
	}
	engine, services := enginectl.Of(l.engine), l.current.Load().Services
	for id := range l.wiring.ways {
		if slices.ContainsFunc(services, func(s Service) bool { return engine.OpenFlows(id, s.Name) > 0 }) {
			l.used[id] = now
		}
	}
	maps.DeleteFunc(l.used, func(_ string, last time.Time) bool { return now.Sub(last) >= inUseFor })
	inUse := make(map[string]bool, len(l.used))
	for id := range l.used {
		inUse[id] = true
	}
	if !maps.Equal(inUse, l.view.Load().inUse) {
		l.publish(func(v *view) { v.inUse = inUse })
	}
}

// expireMTUs makes measure read the MTUs again of the peers in use, and of one other. A host that serves
// connections may send their replies through any peer.
func (l *loop) expireMTUs() {
	v := l.view.Load()
	serves := slices.ContainsFunc(l.current.Load().Services, func(s Service) bool { return l.usage.conns(s.Name) > 0 })
	l.turn++
	for i := range v.cluster.Peers {
		if p := &v.cluster.Peers[i]; serves || v.inUse[p.ID] || i == l.turn%len(v.cluster.Peers) {
			delete(l.wiring.mtus, p.Node.Addr())
		}
	}
}

// A way describes how packets reach a peer.
type way struct {
	mtu     int // the length of the longest packet that the tunnel carries, in bytes
	by      dpr.ForwardingMode
	noRelay bool // see dpr.Peer
}

// measure returns the ways to the peers, and to the plain servers, by ID.
func (n *Node) measure(s *setup, peers map[string]loadinfo.Member) map[string]way {
	ways, mtus := make(map[string]way, len(peers)), make(map[netip.Addr]int, len(peers))
	for id, m := range peers {
		by, mtu := n.prober.wayTo(id)
		shares := len(n.view.Load().own.listShared(s, &m)) > 0
		noRelay := shares || !n.prober.canRelay(id)
		switch {
		case by == dpr.NoPath:
		case s.ForwardingMode == dpr.NoPath && n.prober.canRelay(id) && n.handshakes.NeedsRelay(id, time.Now()):
			by = dpr.TunnelSymmetric
		case shares:
			by = max(by, dpr.Tunnel)
		}
		at := m.Node.Addr()
		if mtus[at] = n.wiring.mtus[at]; mtus[at] == 0 {
			mtus[at] = n.pathMTU(at, false)
		}
		mtu = min(mtu, mtus[at])
		if by != dpr.L2 {
			mtu -= gue.Overhead(at.Is6())
		}
		ways[id] = way{mtu, by, noRelay}
	}
	n.wiring.mtus = mtus
	for _, server := range s.plain(peers) {
		least := dpr.MaxPacket // the smallest MTU among its endpoints
		for _, list := range server.Services {
			for _, at := range list {
				least = min(least, n.pathMTU(at.Addr(), true))
			}
		}
		ways[server.ID] = way{mtu: least}
	}
	return ways
}

// pathMTU returns the length of the longest packet that fits the path to an address, in bytes. Probes
// measure the paths to peers; those to plain servers need pings.
func (n *Node) pathMTU(to netip.Addr, ping bool) int {
	if mtu, err := n.host.Network.PathMTU(to, ping); err == nil && mtu >= minPathMTU {
		return mtu
	}
	return etherMTU // nothing gets there anyway
}

// etherMTU is the MTU assumed for unknown paths, in bytes.
const etherMTU = 1500

// minPathMTU leaves room for IPv4's minimum MTU of 68 bytes inside any tunnel.
const minPathMTU = 68 + 64

// describePeers returns the peers and the plain servers as the engine needs them. The first ones have routers.
func (n *Node) describePeers(s *setup, peers map[string]loadinfo.Member, ways map[string]way) (list []dpr.Peer, withRouters int) {
	var routers, servers, dead []dpr.Peer
	for _, id := range slices.Sorted(maps.Keys(peers)) {
		m := peers[id]
		p := dpr.Peer{Name: id, Node: m.Node, Addrs: m.Frontends, Counterparts: n.counterparts(s, &m), MTU: ways[id].mtu, Mode: ways[id].by, NoRelay: ways[id].noRelay}
		if m.State == loadinfo.Down {
			p.Dead = true
			dead = append(dead, p)
		} else {
			routers = append(routers, p)
		}
	}
	for _, server := range s.plain(peers) {
		servers = append(servers, dpr.Peer{Name: server.ID, MTU: ways[server.ID].mtu, NoQueries: true, Servers: server.Services})
	}
	return slices.Concat(routers, dead, servers), len(routers)
}
