// Package price measures the two inputs of latency-aware spillover. One is the price of a redirect to a peer, which is
// the time that the detour adds to a client's wait. The other is how long clients wait for the server at a host.
// lb.Host.RoomBeforeSpillover compares the two, so that a client is redirected only if that saves it time. The package
// reads no clock, so that routers and the simulator share it.
package price

import (
	"time"
)

const (
	// FarRoundTrip is the round-trip time from which on a peer is far, or distant in the manual's words. The
	// availability zones of one cloud region are nearer to each other than that.
	FarRoundTrip = 5 * time.Millisecond
	// pricedRoundTrips is how many round trips even the shortest connection makes: one for TCP's handshake, one for
	// TLS's and one for a request. A redirect lengthens each of them by the detour.
	pricedRoundTrips = 3
)

// A Path describes the way to a peer, and the way back.
type Path struct {
	// RoundTrip is the time to the peer and back.
	RoundTrip time.Duration
	// IsFar says that the peer is distant: RoundTrip has reached FarRoundTrip (5 ms) because of the distance, and not
	// because a busy router has replied late.
	IsFar bool
	// RepliesReturn says that the peer's replies are relayed through the entry host, instead of going straight to the
	// client.
	RepliesReturn bool
}

// Price returns the time that a redirect over this path adds to a short connection, for lb.Host.Price. It is 0 for a
// near peer, unless the peer's replies are relayed and pricesRelay is set, as it is for policies.PriceRelayed.
func (p Path) Price(pricesRelay bool) time.Duration {
	switch {
	case p.IsFar && p.RepliesReturn:
		return pricedRoundTrips * max(p.RoundTrip, FarRoundTrip)
	case p.IsFar:
		return pricedRoundTrips * max(p.RoundTrip, FarRoundTrip) / 2 // only the client's packets take the detour
	case p.RepliesReturn && pricesRelay:
		// A relayed download passes the uplinks of both hosts, so the redirect relieves neither uplink. However short
		// the path is, it therefore gets the price of a relayed path that is just long enough to be far.
		return pricedRoundTrips * FarRoundTrip
	}
	return 0
}
