package gue

import (
	"cmp"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// peers is an immutable set of peers.
type peers struct {
	byID   map[dpr.PeerID]*peer
	byAddr map[netip.Addr]*peer
}

type peer struct {
	id   dpr.PeerID
	addr netip.AddrPort
	mtu  int // of the tunnel
	// groUntil is until when the peer takes UDP GSO, as a time.Duration since Uplink.opened.
	groUntil atomic.Int64
	// keepaliveAt is when this host must send the peer something, by the same clock, for the peer to go on with UDP
	// GSO.
	keepaliveAt atomic.Int64
}

// groTTL is how long a peer's GRO option holds. The peer may be replaced by one that runs the BPF
// datapath, and has nothing to send.
const groTTL = 3 * time.Second

func (p *peer) takesGSO(now time.Duration) bool { return int64(now) < p.groUntil.Load() }

func (p *peer) noteGRO(offered bool, now time.Duration) {
	var until time.Duration
	if offered {
		until = now + groTTL
	}
	p.groUntil.Store(int64(until))
}

// noteSent postpones the next keepalive.
func (p *peer) noteSent(now time.Duration) { p.keepaliveAt.Store(int64(now + groTTL/2)) }

// SetPeers replaces all peers at once; a [dpr.Router] calls it. On an error they stay as they were.
//
// It uses each peer's ID, MTU, Mode and Node. The Node must be in the family of Config.Addr, and its port 0 means
// that of Config.Addr. No two peers may share an address, since it identifies the sender of a packet.
func (u *Uplink) SetPeers(list []dpr.Peer) error {
	next := &peers{
		byID:   make(map[dpr.PeerID]*peer, len(list)),
		byAddr: make(map[netip.Addr]*peer, len(list)),
	}
	for _, p := range list {
		to := &peer{id: p.ID, addr: withPort(p.Node, u.port), mtu: p.MTU}
		if p.Mode == dpr.L2 {
			to.mtu -= header.TunnelOverhead(u.addr.Is6())
		}
		addr := to.addr.Addr()
		switch {
		case p.ID == dpr.NoPeer:
			return fmt.Errorf("gue: peer %v: ID 0 is no peer", p.Node)
		case !isHost(addr):
			return fmt.Errorf("gue: peer %d: %v must be a unicast address without a zone", p.ID, p.Node)
		case addr.Is4() != u.addr.Is4():
			return fmt.Errorf("gue: peer %d: %v must be of the same family as this host's %v", p.ID, addr, u.addr)
		case next.byID[p.ID] != nil:
			return fmt.Errorf("gue: peer %v: ID %d belongs to %v, too", p.Node, p.ID, next.byID[p.ID].addr)
		case next.byAddr[addr] != nil:
			return fmt.Errorf("gue: peers %d and %d have the same address, %v", next.byAddr[addr].id, p.ID, addr)
		}
		if old := u.peers.Load().byAddr[addr]; old != nil {
			to.groUntil.Store(old.groUntil.Load())
		}
		next.byID[p.ID] = to
		next.byAddr[addr] = to
	}
	u.peers.Store(next)
	return nil
}

// withPort replaces the port 0 by the default, and unmaps an IPv4-mapped address.
func withPort(a netip.AddrPort, defaultPort uint16) netip.AddrPort {
	return netip.AddrPortFrom(a.Addr().Unmap(), cmp.Or(a.Port(), defaultPort))
}

// isHost reports whether an address can be a host's, and reachable from all others.
func isHost(a netip.Addr) bool {
	return a.IsValid() && !a.IsUnspecified() && !a.IsMulticast() && a.Zone() == ""
}
