package eligibility

import (
	"cmp"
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
	// failureTTL is how long failures, and an ejection for them, count if no more follow.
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
	relayed, redispatched failureCount
	ejected               bool
	last                  time.Time
}

type failureCount struct {
	n     int
	first time.Time
}

// add counts failures, and reports whether these have made them enough.
func (s *failureCount) add(n int, now time.Time) bool {
	if s.n == 0 {
		s.first = now
	}
	s.n += n
	return n > 0 && s.n >= minFailures && now.Sub(s.first) >= minFailureSpan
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

// Update takes what has happened since the last call, and returns the new verdicts. A path whose ejection has only
// expired is listed as Unchanged. Call Update several times a second.
func (h *Handshakes) Update(tallies map[PathKey]evidence.Tally, now time.Time) map[PathKey]Change {
	if h.paths == nil {
		h.paths, h.relays = make(map[PathKey]*pathRecord), make(map[string]relay)
	}
	changes := make(map[PathKey]Change)
	for key, t := range tallies {
		if change := h.add(key, t, now); change != Unchanged {
			changes[key] = change
		}
	}
	for key, p := range h.paths {
		if now.Sub(p.last) <= failureTTL {
			continue
		}
		delete(h.paths, key)
		if p.ejected {
			changes[key] = Unchanged
		}
	}
	maps.DeleteFunc(h.relays, func(_ string, r relay) bool { return now.Sub(r.until) > maxRelayTime })
	return changes
}

// add takes the tally of one path.
func (h *Handshakes) add(key PathKey, t evidence.Tally, now time.Time) Change {
	wasEjected := h.IsEjected(key)
	hasReplied := t.Relayed+t.RelayedAtOnce > 0
	switch {
	case t.Completed > 0:
		delete(h.paths, key)
	case hasReplied || t.Redispatched > 0:
		p := cmp.Or(h.paths[key], new(pathRecord))
		h.paths[key] = p
		p.last = now
		if hasReplied {
			p.redispatched = failureCount{}
			p.ejected = false
		}
		if p.redispatched.add(t.Redispatched, now) {
			p.ejected = true
		}
		if !h.NeedsRelay(key.Host, now) && p.relayed.add(t.Relayed, now) {
			span := min(max(2*h.relays[key.Host].span, baseRelayTime), maxRelayTime)
			h.relays[key.Host] = relay{now.Add(span), span}
			p.relayed = failureCount{}
			return Rerouted
		}
	}
	switch isEjected := h.IsEjected(key); {
	case isEjected == wasEjected:
		return Unchanged
	case isEjected:
		return Ejected
	}
	return Reinstated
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
