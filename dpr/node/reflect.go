package node

import (
	"context"
	"hash/crc32"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/gue"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/header"
	"github.com/carom-dpr/carom/internal/packet/probeport"
)

// A reflector answers the probes of peers, from the address that was dialled. It answers only for the frontends whose
// flows this host would serve, and only to the peer that has them, so strangers can aim it at nobody.
type reflector struct {
	kernel datapath.Datapath
	offers atomic.Pointer[map[netip.Addr][]offer] // by frontend
	// answers come from the packet loop, which must not wait.
	answers chan probe
}

// An offer says that this host serves what a peer redirects from some ports of one of its frontends.
type offer struct {
	peer    dpr.PeerID
	node    netip.Addr
	service *Service
	tags    []uint32 // see tagOf; one for each key
	shared  bool     // this host has the frontend, too
}

// tagOf returns what a probe through the tunnel and back has in place of an acknowledgment. It names the sender among
// hosts that share an address, and clients of that address cannot guess it if there is a key.
func tagOf(key gue.Key, from, to netip.Addr) uint32 {
	return uint32(key.Cookie(from, to)) ^ crc32.ChecksumIEEE(from.AsSlice())
}

// probeKeys returns the keys for tags, the one to send with first.
func (c *Config) probeKeys() []gue.Key {
	if len(c.Keys) == 0 {
		return []gue.Key{{}}
	}
	return tunnelKeys(c.Keys)
}

// follow replaces the offers. peers are those that have a router.
func (r *reflector) follow(s *setup, own *ownAddrs, peers []dpr.Peer, shared func(peer string) []netip.Addr) {
	offers, keys := make(map[netip.Addr][]offer), s.probeKeys()
	for i := range peers {
		p := &peers[i]
		o := offer{peer: p.ID, node: p.Node.Addr()}
		for _, key := range keys {
			o.tags = append(o.tags, tagOf(key, o.node, s.Addr))
		}
		ours := shared(p.Name)
		for j := range s.Services {
			o.service, o.shared = &s.Services[j], false
			for _, c := range p.Counterparts {
				if c.Service == o.service.Name {
					offers[c.Frontend] = append(offers[c.Frontend], o)
				}
			}
			o.shared = true
			for _, a := range ours {
				if slices.Contains(o.service.Addrs, a) && !own.isLost(a) {
					offers[a] = append(offers[a], o)
				}
			}
		}
	}
	r.offers.Store(&offers)
}

// reflect queues the answer to a probe, if it deserves one.
func (r *reflector) reflect(h *header.Packet) {
	offers := r.offers.Load()
	if offers == nil {
		return
	}
	list, back := (*offers)[h.Destination().Addr()], wayOf(h.SrcPort) == dpr.TunnelSymmetric
	i := slices.IndexFunc(list, func(o offer) bool {
		isPeers := h.Src == h.Dst || h.Source().Addr() == o.node
		if back {
			// The replies to real flows could not tell which of several peers to go through.
			isPeers = isPeers && slices.Contains(o.tags, h.Ack) && (o.shared || list[0].peer == list[len(list)-1].peer)
		}
		return isPeers && (back || !o.shared) && o.service.has(h.DstPort)
	})
	if i < 0 {
		return
	}
	answer := probe{Packet: segment(h.Destination(), h.Source(), header.TCPFields{Ack: h.Seq + 1, Flags: header.RST | header.ACK, Window: probeport.Window})}
	answer.Peer = list[i].peer
	if back {
		answer.way = dpr.Tunnel
	}
	select {
	case r.answers <- answer:
	default: // the probe counts as lost
	}
}

// run sends the answers until ctx is done. It has a goroutine of its own, since the prober's may wait for the log.
func (r *reflector) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-r.answers:
			_ = r.kernel.SendProbe(&p.Packet, p.way, 0) // the peer notices
		}
	}
}
