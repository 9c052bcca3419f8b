package probe

import (
	"context"
	"hash/crc32"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/auth/clusterkey"
	"github.com/carom-dpr/carom/internal/datapath"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// The reflector replies to the probes of peers, from the probed frontend. It replies only for frontends whose flows this
// host would serve, and only to the peer that has them, so strangers cannot use it for reflection attacks.

// An offer says that this host serves what a peer redirects from some ports of one of its frontends.
type offer struct {
	peer    dpr.PeerID
	node    netip.Addr
	service *dpr.Service // with one range of ports
	tags    []uint32     // see probeTag; one for each key
	shared  bool         // this host has the frontend, too
}

// probeTag returns the acknowledgment number of a probe in the mode TunnelAndBack. It names the sender among
// hosts that share an address, and clients of that address cannot guess it.
func probeTag(key clusterkey.Signer, from, to netip.Addr) uint32 {
	return uint32(key.Cookie(from, to)) ^ crc32.ChecksumIEEE(from.AsSlice())
}

// addOffers adds what this host serves for a peer, with which it shares some frontends.
func (w *wired) addOffers(keys []clusterkey.Signer, peer *dpr.Peer, shared []netip.Addr) {
	o := offer{peer: peer.ID, node: peer.Node.Addr()}
	for _, key := range keys {
		o.tags = append(o.tags, probeTag(key, o.node, w.own.Node.Addr()))
	}
	for i := range w.own.Services {
		if o.service, o.shared = &w.own.Services[i], false; o.service.Removed {
			continue
		}
		for _, c := range peer.Counterparts {
			if c.Service == o.service.Name {
				w.offers[c.Frontend] = append(w.offers[c.Frontend], o)
			}
		}
		o.shared = true
		for _, a := range shared {
			if slices.Contains(o.service.Addrs, a) && !w.own.IsLost(a) {
				w.offers[a] = append(w.offers[a], o)
			}
		}
	}
}

// queueReflection queues the reply to a probe, if an offer matches it.
func (p *Prober) queueReflection(h *header.Packet) {
	list, isTunnelAndBack := p.wired.Load().offers[h.Destination().Addr()], modeOfPort(h.SrcPort) == dpr.TunnelAndBack
	i := slices.IndexFunc(list, func(o offer) bool {
		isFromPeer := h.Src == h.Dst || h.Source().Addr() == o.node
		if isTunnelAndBack {
			// The replies to real flows could not tell which of several peers to go through.
			isFromPeer = isFromPeer && slices.Contains(o.tags, h.Ack) && (o.shared || list[0].peer == list[len(list)-1].peer)
		}
		return isFromPeer && (isTunnelAndBack || !o.shared) && o.service.Port <= h.DstPort && h.DstPort <= max(o.service.Port, o.service.PortEnd)
	})
	if i < 0 {
		return
	}
	reply := probe{Packet: datapath.NewSegment(h.Destination(), h.Source(), header.TCPFields{Ack: h.Seq + 1, Flags: header.RST | header.ACK, Window: datapath.ProbeWindow})}
	reply.Peer = list[i].peer
	if isTunnelAndBack {
		reply.mode = dpr.Tunnel
	}
	select {
	case p.reflections <- reply:
	default: // the probe counts as lost
	}
}

// reflect sends the replies to the probes of peers until ctx is done.
func (p *Prober) reflect(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case reply := <-p.reflections:
			_ = p.send(&reply.Packet, reply.mode, 0) // the peer notices
		}
	}
}
