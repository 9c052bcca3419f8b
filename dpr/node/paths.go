package node

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/dpr/hostnet"
	"github.com/carom-dpr/carom/loadinfo"
)

// pathsEvery is how often a node reads the path MTUs to its peers. If an MTU shrinks, long packets are
// lost until the next reading. On a short path Linux retransmits a segment after 0.2, 0.6 and 1.4 s, so
// the second retransmission gets through.
const pathsEvery = 500 * time.Millisecond

// A way describes how packets reach a peer.
type way struct {
	mtu int // the length of the longest packet that the tunnel carries, in bytes
	by  hostnet.Way
}

// followPaths updates the engine and the uplink if the path to a peer has changed.
func (n *Node) followPaths() error {
	n.wiring.Lock()
	defer n.wiring.Unlock()
	s := n.current.Load()
	ways := n.measure(s, n.peers)
	if maps.Equal(n.ways, ways) {
		return nil
	}
	return n.setPeers(s, n.peers, ways)
}

func (n *Node) mustFollowPaths() {
	if err := n.followPaths(); err != nil {
		n.cfg.Logger.Error("cannot update the paths to the peers", "err", err)
	}
}

// measure returns the ways to the peers, and to the plain servers, by ID.
func (n *Node) measure(s *setup, peers map[string]loadinfo.Member) map[string]way {
	ways := make(map[string]way, len(peers))
	for id, m := range peers {
		by, mtu := n.prober.wayTo(id)
		mtu = min(mtu, n.pathMTU(m.Node.Addr()))
		if by != hostnet.ByLink {
			mtu -= gue.Overhead(m.Node.Addr().Is6())
		}
		ways[id] = way{mtu, by}
	}
	for _, server := range s.plain(peers) {
		least := dpr.MaxPacket // the smallest MTU among its endpoints
		for _, list := range server.Services {
			for _, at := range list {
				least = min(least, n.pathMTU(at.Addr()))
			}
		}
		ways[server.ID] = way{mtu: least}
	}
	return ways
}

// pathMTU returns the length of the longest packet that fits the path to an address, in bytes.
func (n *Node) pathMTU(to netip.Addr) int {
	if mtu, err := n.host.PathMTU(to); err == nil && mtu >= minPathMTU {
		return mtu
	}
	return etherMTU // nothing gets there anyway
}

// minPathMTU leaves room for IPv4's minimum MTU of 68 bytes inside any tunnel.
const minPathMTU = 68 + 64

// setPeers passes the peers, and the ways to them, to the engine, the kernel and the tunnel.
func (n *Node) setPeers(s *setup, peers map[string]loadinfo.Member, ways map[string]way) error {
	list, carried := make([]dpr.Peer, 0, len(peers)), make([]hostnet.Peer, 0, len(peers))
	for _, id := range slices.Sorted(maps.Keys(peers)) {
		if peers[id].State == loadinfo.Down {
			continue // it no longer serves anything
		}
		own := unique(append(slices.Clone(peers[id].Dialled), peers[id].Node.Addr()))
		list = append(list, dpr.Peer{Name: id, MTU: ways[id].mtu, Addrs: own})
	}
	servers := s.plain(peers)
	for i := range servers {
		list = append(list, dpr.Peer{Name: servers[i].ID, MTU: ways[servers[i].ID].mtu, Mute: true})
	}
	if err := n.engine.SetPeers(list); err != nil {
		return err
	}
	var tunnelled []gue.Peer
	for id, m := range peers {
		p := hostnet.Peer{ID: n.engine.PeerID(id), Name: id, Node: m.Node.Addr(), MTU: ways[id].mtu, Dialled: m.Dialled, Way: ways[id].by}
		if carried = append(carried, p); p.ID != 0 {
			tunnelled = append(tunnelled, gue.Peer{ID: p.ID, Addr: m.Node})
		}
	}
	for i := range servers {
		carried = append(carried, hostnet.Peer{ID: n.engine.PeerID(servers[i].ID), Name: servers[i].ID, Servers: servers[i].Services})
	}
	if err := errors.Join(n.host.SetPeers(carried), n.host.Tunnel.SetPeers(tunnelled)); err != nil {
		return fmt.Errorf("tunnels to peers: %w", err)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.ways = ways
	return nil
}
