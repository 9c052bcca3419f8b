// Package price measures both sides of the rule for distant peers: what a redirect costs a client, and how long clients
// wait at a host. lb.Host.RoomBeforeSpillover compares the two. The package reads no clock, so that routers and the
// simulator share it.
package price

import (
	"sync"
	"time"
)

const (
	// FarRoundTrip is the round-trip time from which on a peer is far. The zones of one cloud are nearer.
	FarRoundTrip = 5 * time.Millisecond
	// pricedRoundTrips is how often the shortest connection takes the detour: for TCP, for TLS and for one request.
	pricedRoundTrips = 3
	// downloadBytes is the length from which on a response is a download.
	downloadBytes = 256 << 10
	// downloadHold is how long a service keeps the price of downloads after the last sign of them.
	downloadHold = 30 * time.Second
)

// A Path describes the way to a peer, and the way back.
type Path struct {
	// RoundTrip is the time to the peer and back.
	RoundTrip time.Duration
	// IsFar says that RoundTrip has reached FarRoundTrip because of the distance, and not because a router is busy.
	IsFar bool
	// RepliesReturn says that the peer's replies come back through the entry host.
	RepliesReturn bool
}

// Price returns lb.Host.Price, for a service whose responses are [Downloads], or are not.
func (p Path) Price(hasDownloads bool) time.Duration {
	switch {
	case p.IsFar && p.RepliesReturn:
		return pricedRoundTrips * max(p.RoundTrip, FarRoundTrip)
	case p.IsFar:
		return pricedRoundTrips * p.RoundTrip / 2 // only the client's packets take the detour
	case p.RepliesReturn && hasDownloads:
		// A download then loads the uplinks of both hosts, and relieves neither. So however short the path is, it counts as
		// the shortest far one.
		return pricedRoundTrips * FarRoundTrip
	}
	return 0
}

// Downloads knows the services whose responses are downloads. The length of a typical response scatters, and is unknown
// while few clients come. So that prices do not flap, downloads end only when that length has stayed below half of
// downloadBytes for downloadHold.
//
// The zero value is ready. Several goroutines may use it at once.
type Downloads struct {
	mu    sync.Mutex
	until map[string]time.Time // by service
}

// Observe takes the length of a service's typical response, and reports whether the service has downloads.
func (d *Downloads) Observe(service string, responseBytes uint32, now time.Time) (hasDownloads bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	hadDownloads := now.Before(d.until[service])
	limit := uint32(downloadBytes)
	if hadDownloads {
		limit /= 2
	}
	if responseBytes < limit {
		return hadDownloads
	}
	if d.until == nil {
		d.until = make(map[string]time.Time)
	}
	d.until[service] = now.Add(downloadHold)
	return true
}
