package dpr

import (
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/carom-dpr/carom/dpr/control"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/eligibility/pathlog"
	"github.com/carom-dpr/carom/lb"
)

// This file has the outlier detection of an engine that is fed by Update. A peer whose firewall drops a service's
// packets looks idle, and would attract all clients. So the roster ejects the path to such a peer, by the same rule as
// package dpr/node (eligibility.Handshakes): the peer has not answered the SYNs of several clients in a row, who then
// acknowledged another host's SYN-ACK. Forged SYNs cannot cause that. One completed handshake with the peer ends the
// ejection. UDP has no handshake, and ejects nothing. By the same code, a peer gets the mode TunnelAndBack for a while
// if its SYN-ACKs reach clients only when this host relays them, as behind a source filter.
//
// Example: h1 redirects four SYNs to h2 in the course of a second, and h2 answers none. h1 redispatches each to its own
// server, and each client sends its ACK. So h1 ejects h2, and sends it only a few SYNs as a test, until one of those
// handshakes is completed. Each of the four clients has waited about two seconds.
//
// Limit: in the mode L2, the entry host sees no SYN-ACK of a peer, and cannot check a client's ACK against it. So a SYN
// that was redispatched to another peer in that mode is no evidence against the silent one. And, as in dpr/node, a
// forged SYN with a blind ACK counts as a completed handshake, which keeps the silent peer in use.
// So without a tunnel, the entry host notices a silent peer only while its own server works.

// trialPause is how long an ejected peer in the mode L2 gets fewer trials after it has had one. A trial is a new flow
// that is sent to an ejected peer to test it. In that mode its handshake cannot be intercepted, so its client waits for
// seconds if the peer is still silent. So one in 8 flows (cheapTrialShare) is a trial only until the peer has had one,
// and then one in 101 (trialShare) for trialPause. With the small share alone, a repaired peer would stay ejected for
// minutes if clients are few.
const trialPause = 10 * time.Second

// evaluateHandshakes ejects, reinstates and reroutes peers by the handshakes since its last call. The caller holds r.mu.
func (r *roster) evaluateHandshakes(now time.Time) {
	r.evaluatedAt = now
	tallies := r.controls.Evidence.TakeTallies()
	maps.DeleteFunc(tallies, func(key control.PathKey, _ control.Tally) bool { return !r.isEligible(key.Host, key.Service) })
	changes := r.handshakes.Update(tallies, now)
	for key, change := range changes {
		const remedy = "give each Router a Tunnel, and set Config.Mode to TunnelAndBack"
		log := r.log
		if change == eligibility.Ejected && r.modeOf(key.Host) == L2 { // No reply is relayed, so the peer only seems silent.
			log = log.With("if_source_filter", remedy)
		}
		pathlog.Write(log, key, change, r.cfg.Mode != NoPath, remedy)
	}

	pausedBefore := len(r.lastTrials)
	for key := range tallies {
		if r.handshakes.IsEjected(key) && r.modeOf(key.Host) == L2 {
			r.lastTrials[key] = now
		}
	}
	paused := len(r.lastTrials)
	maps.DeleteFunc(r.lastTrials, func(_ control.PathKey, tried time.Time) bool { return now.Sub(tried) >= trialPause })
	if len(changes) > 0 || paused > pausedBefore || len(r.lastTrials) < paused {
		r.logProblem(r.reapplySnapshots(), now)
	}
}

func (r *roster) isEligible(host, service string) bool {
	return slices.ContainsFunc(r.snapshots[service].snapshot.Hosts, func(h lb.Host) bool { return h.ID == host && h.Eligible() })
}

// forgetExplainedSilence forgets the unanswered SYNs and the ejections of the peers that a new snapshot shows as not
// eligible. The outage of such a peer explains why it has not answered, and it must not stay ejected when the outage is
// over.
func (r *roster) forgetExplainedSilence(service string, hosts []lb.Host, frontends []netip.Addr) {
	for _, h := range hosts {
		if h.Eligible() {
			continue
		}
		for _, a := range frontends {
			r.handshakes.ForgetPath(control.PathKey{Host: h.ID, Service: service, Frontend: a})
		}
	}
}

// forgetEjectionsOfOldPolicies ends all ejections if any service has got a policy of another type. The engine tests an
// ejected peer by sending it a few flows, whatever the policy says. But the new policy may be meant to redirect
// nothing, as when a program switches to policies.Stay before it ends.
func (r *roster) forgetEjectionsOfOldPolicies(before, services []Service) {
	for name := range r.snapshots {
		old := findService(before, name)
		s := findService(services, name)
		if s != nil && reflect.TypeOf(s.Policy) != reflect.TypeOf(old.Policy) {
			r.handshakes = eligibility.Handshakes{}
		}
	}
}

// heedEjections adds a service's ejected paths to the constraints c, but only as far as other hosts can serve their
// clients. A path leads from one of this host's frontends to a peer. If all paths to a peer are ejected, that peer gets
// the flag lb.Unhealthy in s.Hosts, which must be the caller's own copy.
func (r *roster) heedEjections(service string, s *lb.Snapshot, frontends []netip.Addr, c *control.Constraints) {
	hosts := make([]eligibility.Host, len(s.Hosts))
	decisions := make([]eligibility.Decision, len(s.Hosts))
	for i, h := range s.Hosts {
		hosts[i] = eligibility.Host{ID: h.ID, Local: h.IsLocal()}
		if !h.Eligible() {
			decisions[i].Reason = eligibility.Unhealthy // HeedGuesses only needs to know that the host is not eligible
		}
		if h.IsLocal() {
			// While this host drains, it sends no flows to test ejected peers. Its program may be about to end, which
			// would break them.
			c.NoTrials = h.Flags&lb.Draining != 0
			continue
		}
		for _, a := range frontends {
			if !slices.Contains(c.UnservedFrontends[h.ID], a) {
				isEjected := r.handshakes.IsEjected(control.PathKey{Host: h.ID, Service: service, Frontend: a})
				hosts[i].Paths = append(hosts[i].Paths, eligibility.Path{Frontend: a, Ejected: isEjected})
			}
		}
	}
	for i, avoidance := range eligibility.HeedGuesses(hosts, decisions) {
		for _, e := range avoidance.Ejections {
			key := control.PathKey{Host: e.Host, Service: service, Frontend: e.Frontend}
			if _, isPaused := r.lastTrials[key]; isPaused {
				// The path has just been tested. With this kind of ejection, only one in 101 new flows tests it again
				// (trialShare), instead of one in 8.
				e.Kind = control.NoCompletion
			}
			c.Ejections = append(c.Ejections, e)
		}
		if avoidance.IsTotal {
			s.Hosts[i].Flags |= lb.Unhealthy
		}
	}
}
