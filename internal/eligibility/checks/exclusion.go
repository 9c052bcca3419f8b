package checks

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/eligibility"
)

// An Exclusion says why this host gives another, or itself, no new connections of a service.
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

// IsGuess reports whether the host is only ejected. It then keeps its own clients and its bound ones, and gets all others
// again if no other host can serve them.
func (x *Exclusion) IsGuess() bool {
	guesses := []eligibility.Reason{eligibility.NoReplies, eligibility.TooQuick, eligibility.NoHandshake, eligibility.NoCompletion, eligibility.PathLossy}
	return slices.Contains(guesses, eligibility.Reason(x.Reason))
}

// IsShownAsPath reports whether the list of paths says the same.
func (x *Exclusion) IsShownAsPath() bool {
	shown := []eligibility.Reason{eligibility.NoCounterpart, eligibility.TableFull, eligibility.Unprobed, eligibility.PathBroken}
	return slices.Contains(shown, eligibility.Reason(x.Reason))
}
