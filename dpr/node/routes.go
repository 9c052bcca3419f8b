package node

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A route describes how packets reach a peer.
type route struct {
	mtu        int // the length of the longest packet that the tunnel carries, in bytes
	configured int // the MTU of the kernel's route, in bytes
	mode       dpr.ForwardingMode
	noRelay    bool          // replies cannot return through this host
	roundTrip  time.Duration // in whole milliseconds; 0 unless the peer is far
	isFar      bool
	allowance  time.Duration // the round-trip time that the engine's deadlines allow; coarse unless the peer is far
}

// priced returns what the route's price depends on.
func (r route) priced() price.Path {
	return price.Path{RoundTrip: r.roundTrip, IsFar: r.isFar, RepliesReturn: r.mode == dpr.TunnelAndBack}
}

// measureRoutes returns the routes to the peers, by ID.
func (w *wiring) measureRoutes() map[string]route {
	routes := make(map[string]route, len(w.peers))
	probed := w.prober.Results()
	for id, m := range w.peers {
		mode, mtu := probed.ModeTo(id)
		sharesAddr := len(w.own.Shared(&m)) > 0
		noRelay := sharesAddr || !probed.CanRelay(id)
		switch {
		case mode == dpr.NoPath: // There is no mode to adjust.
		case probed.CanRelay(id) && w.judge.NeedsRelay(id, time.Now()):
			mode = dpr.TunnelAndBack
		case sharesAddr:
			mode = max(mode, dpr.Tunnel)
		}
		at := m.Node.Addr()
		configured := w.routeMTU(at)
		mtu = min(mtu, configured)
		if mode != dpr.L2 {
			mtu -= header.TunnelOverhead(at.Is6())
		}
		distance := probed.Distances()[id].WithoutNoise()
		routes[id] = route{
			mtu:        mtu,
			configured: configured,
			mode:       mode,
			noRelay:    noRelay,
			roundTrip:  distance.RoundTrip.Truncate(time.Millisecond),
			isFar:      distance.IsFar,
			allowance:  distance.Allowance().Truncate(time.Millisecond),
		}
	}
	return routes
}

// routeMTU returns the MTU of the route to an address, in bytes. Only probes find out whether the path is narrower.
func (w *wiring) routeMTU(to netip.Addr) int {
	if mtu := w.host.Network.RouteMTU(to); mtu >= minPathMTU {
		return mtu
	}
	return ethernetMTU // There is no usable route, so the value does not matter.
}

// ethernetMTU is the MTU assumed for unknown paths, in bytes.
const ethernetMTU = 1500

// minPathMTU leaves room for IPv4's minimum MTU of 68 bytes inside any tunnel.
const minPathMTU = 68 + 64

// describePeers returns the peers as the engine needs them. The first withRouters of them
// have running routers.
func (w *wiring) describePeers() (list []dpr.Peer, withRouters int) {
	var routers, dead []dpr.Peer
	for _, id := range slices.Sorted(maps.Keys(w.peers)) {
		m := w.peers[id]
		r := w.routes[id]
		p := dpr.Peer{
			Name:         id,
			Node:         m.Node,
			Addrs:        m.Frontends,
			Counterparts: w.own.Counterparts(&m),
			MTU:          r.mtu,
			Mode:         r.mode,
			NoRelay:      r.noRelay,
			RoundTrip:    r.allowance,
		}
		if w.dead[id] {
			p.Dead = true
			dead = append(dead, p)
		} else {
			routers = append(routers, p)
		}
	}
	return slices.Concat(routers, dead), len(routers)
}

// sharedMTUs returns the addresses that peers have, too, each with the least MTU of the tunnels to these peers.
func (w *wiring) sharedMTUs() map[netip.Addr]int {
	mtus := make(map[netip.Addr]int)
	for id, m := range w.peers {
		for _, a := range w.own.Shared(&m) {
			if least, known := mtus[a]; !known || w.routes[id].mtu < least {
				mtus[a] = w.routes[id].mtu
			}
		}
	}
	return mtus
}
