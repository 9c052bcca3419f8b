package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/eligibility/probe"
	"github.com/carom-dpr/carom/internal/inspect/status"
	"github.com/carom-dpr/carom/internal/load/reports"
)

const noChannel = "it reports, but does not respond on the control channel: open its TCP port (tunnel_port, by default 6080), and the same UDP port"

// A Health is the state of a router that does its work.
type Health struct {
	state     reports.State
	isAlone   bool     // it has joined, and no other host reports
	unhealthy []string // a sentence for each unhealthy service
	blocked   []string // see describeBlockedPeers
}

func (h Health) problems() []string { return slices.Concat(h.unhealthy, h.blocked) }

// String returns a word for the state, and a line for each problem.
func (h Health) String() string {
	state := h.state.String()
	if h.isAlone {
		state = "alone"
	}
	return strings.Join(append([]string{state}, h.problems()...), "\n")
}

// CheckHealth returns the router's state, or an error if the router does not do its work.
func (h *Host) CheckHealth() (health Health, _ error) {
	if gone := h.DatapathStats.Missing; len(gone) > 0 {
		return health, fmt.Errorf("no packets are captured on %s until there is an interface with that name again", strings.Join(gone, ", "))
	}
	if h.DatapathStats.Blocked != "" {
		return health, fmt.Errorf("no packets reach the router, so this host serves only its own clients: %s", h.DatapathStats.Blocked)
	}
	if len(h.Lost) > 0 {
		return health, fmt.Errorf("this host has lost the addresses %v: add them again, or change the configuration", h.Lost)
	}
	others := 0
	for i := range h.Members {
		if m := &h.Members[i]; !m.Local && m.State != reports.Down {
			others++
		}
	}
	if why := h.Refusal; others == 0 && why != "" {
		return health, fmt.Errorf("this host cannot join the others: %s", why)
	}
	health = Health{state: h.State, isAlone: others == 0 && !h.Joining, blocked: describeBlockedPeers(h.Status)}
	for _, name := range slices.Sorted(maps.Keys(h.Services)) {
		if !h.Services[name].Healthy && h.Weight(name) > 0 {
			health.unhealthy = append(health.unhealthy, fmt.Sprintf("service %s: its server is unhealthy", name))
		}
	}
	return health, nil
}

// describeBlockedPeers names the peers that report, but that this host cannot use. A firewall is the usual cause.
func describeBlockedPeers(s *status.Status) (lines []string) {
	for _, id := range s.SyncFailed {
		lines = append(lines, fmt.Sprintf("peer %s: %s", id, explainSyncFailure(id, s)))
	}
	for _, m := range s.Members {
		if m.State != reports.Up {
			continue
		}
		if i := slices.IndexFunc(s.Paths[m.ID], func(p probe.PathStatus) bool { return !p.OK }); i >= 0 && m.OnTimeFor > maxProbeDelay {
			lines = append(lines, fmt.Sprintf("peer %s: %s", m.ID, s.Paths[m.ID][i].Why))
		}
	}
	return lines
}

// explainSyncFailure says why a host that reports may not respond: it responds only to those whose reports it gets.
func explainSyncFailure(id string, s *status.Status) string {
	addr, isUnlisted := s.Unlisted[id]
	if !isUnlisted {
		return noChannel
	}
	if usesBroadcast(s) {
		return noChannel + "; or it misses this host's reports: " + broadcastHint
	}
	return fmt.Sprintf("it reports, but gets no reports from this host: add %v to peers here", addr)
}

// maxProbeDelay is how long the first probes of a peer may take.
const maxProbeDelay = 5 * time.Second
