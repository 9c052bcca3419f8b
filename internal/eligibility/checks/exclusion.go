package checks

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/load/reports"
)

// An Exclusion says why this host gives no new connections of a service to a peer, or to itself.
type Exclusion struct {
	// Service is the service's name, and Host the ID of this host or a peer.
	Service string `json:"service"`
	Host    string `json:"host"`
	// Frontend is set if only the connections to that frontend are affected.
	Frontend netip.Addr `json:"frontend,omitzero"`
	// Reason is a fixed word for programs, such as "draining" or "unhealthy"; docs/TROUBLESHOOTING.md lists them.
	Reason string `json:"reason"`
	// Why is the reason in words.
	Why string `json:"why"`
	// Fault says that an operator should look into it. Other exclusions are intended, or end by themselves.
	Fault bool `json:"fault"`
}

// ExcludeUnjudged returns list with an added exclusion for each peer that has begun to offer a service since the last
// [Judge.Evaluate]. The policy does not know such a peer yet, so it must not look usable. members has the current
// reports, and judged has those that Evaluate has used.
func ExcludeUnjudged(list []Exclusion, service string, members []reports.Member, judged map[string]reports.Member) []Exclusion {
	isCandidate := func(m reports.Member) bool {
		return m.State != reports.Down && frontends.FindService(&m, service) != nil
	}
	for _, m := range members {
		if m.Local || !isCandidate(m) || isCandidate(judged[m.ID]) {
			continue
		}
		isAboutPeer := func(x Exclusion) bool { return x.Service == service && x.Host == m.ID }
		if !slices.ContainsFunc(list, isAboutPeer) { // A peer that was down may have been judged as stale.
			const reason = eligibility.Unprobed
			list = append(list, Exclusion{Service: service, Host: m.ID, Reason: string(reason), Why: reason.Description()})
		}
	}
	return list
}

// Sentence describes the exclusion for an operator, with its reason. by has the IDs of the hosts that have made it.
func (x *Exclusion) Sentence(by ...string) string {
	what := x.Service
	if x.Frontend.IsValid() {
		what += " at " + x.Frontend.String()
	}
	return fmt.Sprintf("%s gets no new connections of %s from %s: %s", x.Host, what, strings.Join(by, ", "), x.Why)
}

// IsEjection reports whether the exclusion comes from outlier detection or from packet loss, and so is only a guess.
// The excluded host then still serves the clients that dial it and those that persistence binds to it. It gets the
// other clients again if no other host can serve them.
func (x *Exclusion) IsEjection() bool {
	ejections := []eligibility.Reason{eligibility.NoReplies, eligibility.TooQuick, eligibility.NoHandshake, eligibility.NoCompletion, eligibility.PathLossy}
	return slices.Contains(ejections, eligibility.Reason(x.Reason))
}

// IsShownAsPath reports whether the reason also appears in the status of the path to the host, so that output
// need not repeat it.
func (x *Exclusion) IsShownAsPath() bool {
	shown := []eligibility.Reason{eligibility.NoCounterpart, eligibility.TableFull, eligibility.Unprobed, eligibility.PathBroken}
	return slices.Contains(shown, eligibility.Reason(x.Reason))
}
