package command

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/eligibility"
	"github.com/carom-dpr/carom/internal/status"
)

// An exclusionView says why a host gives another, or itself, no new connections of a service.
type exclusionView struct {
	Service  string     `json:"service"`
	Host     string     `json:"host"`
	Frontend netip.Addr `json:"frontend,omitzero"` // if only the connections to this frontend are affected
	Reason   string     `json:"reason"`
	Why      string     `json:"why"`
	Fault    bool       `json:"fault"`
}

func viewExclusions(list []status.Exclusion) []exclusionView {
	views := []exclusionView{}
	for _, x := range list {
		views = append(views, exclusionView(x))
	}
	return views
}

// sentence says which hosts have made the exclusion, and why.
func (x *exclusionView) sentence(by ...string) string {
	what := x.Service
	if x.Frontend.IsValid() {
		what += " at " + x.Frontend.String()
	}
	return fmt.Sprintf("%s gets no new connections of %s from %s: %s", x.Host, what, strings.Join(by, ", "), x.Why)
}

// isShownAsPath reports whether the list of paths says the same.
func (x *exclusionView) isShownAsPath() bool {
	return slices.Contains([]eligibility.Reason{eligibility.NoCounterpart, eligibility.TableFull, eligibility.Unprobed, eligibility.PathBroken}, eligibility.Reason(x.Reason))
}

// exclusionRemarks returns one sentence for each exclusion, however many hosts have made it.
func exclusionRemarks(hosts []hostView) (lines []string) {
	var order []exclusionView
	by := make(map[exclusionView][]string)
	for i := range hosts {
		for _, x := range hosts[i].Exclusions {
			if by[x] == nil && !x.isShownAsPath() {
				order = append(order, x)
			}
			by[x] = append(by[x], hosts[i].ID)
		}
	}
	for _, x := range order {
		lines = append(lines, x.sentence(by[x]...))
	}
	return lines
}

// examineExclusions adds a finding for each host that gets no connections because of a fault.
func examineExclusions(f *findings, s *status.Status) {
	found := false
	for _, x := range viewExclusions(s.Exclusions) {
		if x.Fault && !x.isShownAsPath() {
			f.add("eligibility", x.Host, "bad", x.sentence(s.ID))
			found = true
		}
	}
	if !found {
		f.add("eligibility", "", "ok", "")
	}
}
