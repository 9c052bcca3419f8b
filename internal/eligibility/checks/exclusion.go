package checks

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/eligibility"
)

// An Exclusion says why this host gives no new connections of a service to a peer, or to itself.
type Exclusion struct {
	// Service is the service's name, and Host the ID of this host or a peer.
	Service string `json:"service"`
	Host    string `json:"host"`
	// Frontend is valid if only the connections to that frontend are affected.
	Frontend netip.Addr `json:"frontend,omitzero"`
	// Reason is a fixed word for programs, such as "draining" or "unhealthy"; docs/OPERATING.md lists them.
	Reason string `json:"reason"`
	// Why is the reason in words.
	Why string `json:"why"`
	// Fault says that an operator should look into it. Other exclusions are intended, or end by themselves.
	Fault bool `json:"fault"`
}

// Sentence says which hosts have made the exclusion, and why.
func (x *Exclusion) Sentence(by ...string) string {
	what := x.Service
	if x.Frontend.IsValid() {
		what += " at " + x.Frontend.String()
	}
	return fmt.Sprintf("%s gets no new connections of %s from %s: %s", x.Host, what, strings.Join(by, ", "), x.Why)
}

// IsEjection reports whether the exclusion rests only on a suspicion. The host then still serves the clients that dial it
// and those that persistence binds to it. It gets the other clients again if no other host can serve them.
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
