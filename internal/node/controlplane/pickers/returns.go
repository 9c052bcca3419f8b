package pickers

import (
	"maps"

	"github.com/carom-dpr/carom/internal/eligibility/checks"
	"github.com/carom-dpr/carom/lb"
)

// A steady UDP sender, as with syslog, never begins a new flow. Its flow leaves a host that drains or fails, and
// nothing would bring it back. So when such an emptied host is eligible again, each entry host places anew, once, all
// its flows of the service that no server has answered.
// For a host that joins, that happens about two seconds after it has come.

// udpReturns notices when a host that has lost its UDP flows, as in a drain or a failure, is eligible again for a
// service. The zero value is ready for beginRound.
type udpReturns struct {
	// wasEmptied says, for the hosts that the last round of the pickers knew, whether they had lost their flows.
	// isEmptied is the same for the present round.
	wasEmptied, isEmptied map[hostService]bool
	// hasReturned has the services to which a host has returned, but whose flows may not be spread yet.
	hasReturned map[string]bool
	// due has the services whose flows are to be spread, each with the IDs of the hosts that have flows of it.
	due map[string][]string
}

// beginRound must be called before the services are observed. It forgets the hosts that the last round has left out.
func (u *udpReturns) beginRound() {
	u.wasEmptied = u.isEmptied
	u.isEmptied = make(map[hostService]bool)
	if u.due == nil {
		u.hasReturned = make(map[string]bool)
		u.due = make(map[string][]string)
	}
}

// observe notices that an emptied host is eligible again. The service's flows then become due to be spread, in the first
// round in which maySpread is true.
func (u *udpReturns) observe(service string, snap *lb.Snapshot, outcome *checks.Outcome, maySpread bool) {
	if !outcome.HasMovableFlows {
		return
	}
	var (
		flows, weight int64
		withFlows     []string
	)
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		if n := h.Open(); n > 0 {
			flows += n
			withFlows = append(withFlows, h.ID)
		}
		// A host's weight counts if it is eligible or has flows. A router that has just started may find no peer eligible,
		// and would otherwise take the peers' flows for this host's fair share.
		if h.Eligible() || h.Open() > 0 {
			weight += int64(h.Weight)
		}
	}
	for i := range snap.Hosts {
		h := &snap.Hosts[i]
		key := hostService{host: h.ID, service: service}
		wasEmptied, isKnown := u.wasEmptied[key]
		if !isKnown {
			// A host that the last round did not know counts as emptied if it has less than half of its share of the
			// flows. That is true of a new or rebooted host, while a host whose router has restarted still has its
			// flows. A distant peer, which has a price, never counts, since it gets only the spillover.
			wasEmptied = h.Price == 0 && 2*h.Open()*weight < flows*int64(h.Weight)
		}
		switch {
		case outcome.Decisions[i].Failing || outcome.Decisions[i].ReleasesUnreplied:
			// Only facts mark a host as emptied. An ejection is a guess, so its end does not spread the flows anew.
			u.isEmptied[key] = true
		case h.Eligible():
			u.isEmptied[key] = false
			if wasEmptied {
				u.hasReturned[service] = true
			}
		case isKnown:
			u.isEmptied[key] = wasEmptied
		}
	}
	if maySpread && u.hasReturned[service] {
		delete(u.hasReturned, service)
		u.due[service] = withFlows
	}
}

// TakeDue returns the services whose UDP flows are to be spread, each with the IDs of the hosts that have flows of it. It
// forgets them.
func (b *Builder) TakeDue() map[string][]string {
	defer clear(b.returns.due)
	return maps.Clone(b.returns.due)
}

// A hostService names one service on one host.
type hostService struct{ host, service string }
