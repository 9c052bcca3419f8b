package wiring

import (
	"net/netip"
	"time"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/load/price"
	"github.com/carom-dpr/carom/internal/packet/header"
)

// A Route describes how packets reach a peer.
type Route struct {
	// MTU is the length of the longest packet that the tunnel carries, and KernelMTU that of the kernel's route, in bytes.
	MTU, KernelMTU int
	// Mode is the forwarding mode.
	Mode dpr.ForwardingMode
	// Path is what the route's price depends on. Its round-trip time is in whole milliseconds, and 0 unless the peer is far.
	price.Path

	noRelay   bool          // replies cannot return through this host
	allowance time.Duration // the round-trip time that the engine's deadlines allow; for a near peer, the most that is near
}

// measureRoutes returns the routes to the peers, by ID.
func (w *Wiring) measureRoutes() map[string]Route {
	routes := make(map[string]Route, len(w.applied.Peers))
	probed := w.applied.Probed
	for id, m := range w.applied.Peers {
		mode, mtu := probed.ModeTo(id)
		sharesAddr := len(w.own.Shared(&m)) > 0
		noRelay := sharesAddr || !probed.CanRelay(id)
		switch {
		case mode == dpr.NoPath: // There is no mode to adjust.
		case probed.CanRelay(id) && w.Judge.NeedsRelay(id, time.Now()):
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
		routes[id] = Route{
			MTU:       mtu,
			KernelMTU: configured,
			Mode:      mode,
			Path:      price.Path{RoundTrip: distance.RoundTrip.Truncate(time.Millisecond), IsFar: distance.IsFar, RepliesReturn: mode == dpr.TunnelAndBack},
			noRelay:   noRelay,
			allowance: max(distance.Allowance().Truncate(time.Millisecond), price.FarRoundTrip),
		}
	}
	return routes
}

// routeMTU returns the MTU of the kernel's route to an address, in bytes, or ethernetMTU if there is no usable route.
// Only probes find out whether the path is narrower.
func (w *Wiring) routeMTU(to netip.Addr) int {
	if mtu := w.Network.RouteMTU(to); mtu >= minPathMTU {
		return mtu
	}
	return ethernetMTU // There is no usable route, so the value does not matter.
}

// ethernetMTU is the MTU assumed for unknown paths, in bytes.
const ethernetMTU = 1500

// minPathMTU is the smallest MTU of a route that is usable. It leaves room for IPv4's minimum MTU of 68 bytes inside any
// tunnel.
const minPathMTU = 68 + 64

// sharedMTUs returns those of this host's frontends that some peers also have, each with the least MTU of the tunnels
// to these peers.
func (w *Wiring) sharedMTUs() map[netip.Addr]int {
	mtus := make(map[netip.Addr]int)
	for id, m := range w.applied.Peers {
		for _, a := range w.own.Shared(&m) {
			if least, known := mtus[a]; !known || w.applied.Routes[id].MTU < least {
				mtus[a] = w.applied.Routes[id].MTU
			}
		}
	}
	return mtus
}
