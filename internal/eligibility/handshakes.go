package eligibility

import (
	"maps"
	"time"

	"github.com/carom-dpr/carom/internal/flow/evidence"
)

// Probes come from a host and pass no gateway, so they may get through where clients do not. Real handshakes
// decide: each that needed a relay or a redispatch counts as a failure of its path, and any that needed neither
// resets the count.

const (
	// A verdict needs minFailures, over at least minFailureSpan. A short outage makes many clients repeat their
	// SYNs, but all at once.
	minFailures    = 4
	minFailureSpan = 500 * time.Millisecond
	// failureTTL is how long failures count if no more follow.
	failureTTL = 10 * time.Minute
	// A peer's replies are relayed for baseRelayTime, and twice as long after each further verdict. Only clients can
	// find out that they are no longer dropped, and those wait a second if they still are.
	baseRelayTime, maxRelayTime = 10 * time.Minute, 24 * time.Hour
)

// A PathKey names the path to a host for the connections of one service and frontend.
type PathKey = evidence.PathKey

// Handshakes evaluates paths and peers by the handshakes that needed help. The zero value knows of none.
type Handshakes struct {
	paths  map[PathKey]*pathRecord
	relays map[string]relay // by host
}

type pathRecord struct {
	completed             uint32 // the path's count, which has not changed since the first failure
	relayed, redispatched failureCount
	ejected               bool
	last                  time.Time
}

type failureCount struct {
	n     int
	first time.Time
}

// add counts a failure, and reports whether there are enough.
func (s *failureCount) add(now time.Time) bool {
	s.n++
	if s.n == 1 {
		s.first = now
	}
	return s.n >= minFailures && now.Sub(s.first) >= minFailureSpan
}

type relay struct {
	until time.Time
	span  time.Duration
}

// A Change is a new verdict on a path.
type Change uint8

// The changes.
const (
	Unchanged  Change = iota
	Rerouted          // the host's replies are to come back through the tunnel
	Ejected           // the host gets only a small share of the connections
	Stalled           // the same, since clients do not complete their handshakes; see [Stalls]
	Reinstated        // it gets all of its share again
)

// Add takes the evidence of one handshake.
func (h *Handshakes) Add(r *evidence.Rescue, now time.Time) Change {
	if h.paths == nil {
		h.paths, h.relays = make(map[PathKey]*pathRecord), make(map[string]relay)
	}
	key := PathKey{Host: r.Host, Service: r.Service, Frontend: r.Frontend}
	p := h.paths[key]
	if p == nil {
		p = &pathRecord{completed: r.CompletedBefore}
		h.paths[key] = p
	}
	wasEjected := p.ejected
	if p.completed != r.CompletedAfter {
		*p = pathRecord{completed: r.CompletedAfter}
	}
	p.last = now
	if r.Kind != evidence.RescuedByRedispatch {
		p.redispatched, p.ejected = failureCount{}, false
	}
	switch {
	case r.CompletedBefore != r.CompletedAfter: // others have got through meanwhile
	case r.Kind == evidence.RescuedByRedispatch && p.redispatched.add(now) && !wasEjected:
		p.ejected = true
		return Ejected
	case r.Kind == evidence.RescuedByRelay && !h.NeedsRelay(r.Host, now) && p.relayed.add(now):
		span := min(max(2*h.relays[r.Host].span, baseRelayTime), maxRelayTime)
		h.relays[r.Host], p.relayed = relay{now.Add(span), span}, failureCount{}
		return Rerouted
	}
	if wasEjected && !p.ejected {
		return Reinstated
	}
	return Unchanged
}

// Sweep reinstates the hosts that have completed a handshake without help, and returns their paths. It forgets what
// is old. completed returns a path's count in flowcount.Counters.Completed, and whether the host is still a peer.
func (h *Handshakes) Sweep(completed func(PathKey) (n uint32, isPeer bool), now time.Time) (reinstated []PathKey) {
	for key, p := range h.paths {
		n, isPeer := completed(key)
		if isPeer && n != p.completed && p.ejected {
			reinstated = append(reinstated, key)
		}
		if !isPeer || n != p.completed || !p.ejected && now.Sub(p.last) > failureTTL {
			delete(h.paths, key)
		}
	}
	maps.DeleteFunc(h.relays, func(_ string, r relay) bool { return now.Sub(r.until) > maxRelayTime })
	return reinstated
}

// ForgetFailures clears a host whose router has restarted. It may have been silent only because it had none.
func (h *Handshakes) ForgetFailures(host string) {
	maps.DeleteFunc(h.paths, func(key PathKey, _ *pathRecord) bool { return key.Host == host })
}

// IsEjected reports whether a host has failed to reply to clients on a path, and has served none since.
func (h *Handshakes) IsEjected(key PathKey) bool { return h.paths[key] != nil && h.paths[key].ejected }

// NeedsRelay reports whether a host's replies reach clients only through the entry host.
func (h *Handshakes) NeedsRelay(host string, now time.Time) bool {
	return now.Before(h.relays[host].until)
}
