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

// A reflector replies to the probes of peers, from the probed frontend. It replies only for frontends whose flows this
// host would serve, and only to the peer that has them, so strangers cannot use it for reflection attacks.
type reflector struct {
	datapath datapath.Datapath
	offers   atomic.Pointer[map[netip.Addr][]offer] // by frontend
	// replies come from the packet loop, which must not wait.
	replies chan probe
}

// An offer says that this host serves what a peer redirects from some ports of one of its frontends.
type offer struct {
	peer    dpr.PeerID
	node    netip.Addr
	service *Service
	tags    []uint32 // see probeTag; one for each key
	shared  bool     // this host has the frontend, too
}

// probeTag returns the acknowledgment number of a probe in the mode TunnelAndBack. It names the sender among
// hosts that share an address, and clients of that address cannot guess it.
func probeTag(key gue.Key, from, to netip.Addr) uint32 {
	return uint32(key.Cookie(from, to)) ^ crc32.ChecksumIEEE(from.AsSlice())
}

// setOffers replaces the offers. peers are those that have a router.
func (r *reflector) setOffers(s *setup, own *ownAddrs, peers []dpr.Peer, shared func(peer string) []netip.Addr) {
	offers, keys := make(map[netip.Addr][]offer), s.TunnelKeys()
	for i := range peers {
		p := &peers[i]
		o := offer{peer: p.ID, node: p.Node.Addr()}
		for _, key := range keys {
			o.tags = append(o.tags, probeTag(key, o.node, s.Addr))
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

// queueReply queues the reply to a probe, if an offer matches it.
func (r *reflector) queueReply(h *header.Packet) {
	offers := r.offers.Load()
	if offers == nil {
		return
	}
	list, isTunnelAndBack := (*offers)[h.Destination().Addr()], modeOfPort(h.SrcPort) == dpr.TunnelAndBack
	i := slices.IndexFunc(list, func(o offer) bool {
		isFromPeer := h.Src == h.Dst || h.Source().Addr() == o.node
		if isTunnelAndBack {
			// The replies to real flows could not tell which of several peers to go through.
			isFromPeer = isFromPeer && slices.Contains(o.tags, h.Ack) && (o.shared || list[0].peer == list[len(list)-1].peer)
		}
		return isFromPeer && (isTunnelAndBack || !o.shared) && o.service.hasPort(h.DstPort)
	})
	if i < 0 {
		return
	}
	reply := probe{Packet: datapath.NewSegment(h.Destination(), h.Source(), header.TCPFields{Ack: h.Seq + 1, Flags: header.RST | header.ACK, Window: probeport.Window})}
	reply.Peer = list[i].peer
	if isTunnelAndBack {
		reply.mode = dpr.Tunnel
	}
	select {
	case r.replies <- reply:
	default: // the probe counts as lost
	}
}

// run sends the replies until ctx is done. It has a goroutine of its own, since the prober's may wait for the log.
func (r *reflector) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-r.replies:
			_ = r.datapath.SendProbe(&p.Packet, p.mode, 0) // the peer notices
		}
	}
}
