package doctor

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/carom-dpr/carom/internal/inspect/status"
)

// ExamineDistances returns a note if some of a host's peers are far. Only the host that was asked calls it, since each
// host of such a cluster would say much the same.
func ExamineDistances(s *status.Status) []Finding {
	var far []string
	for _, id := range slices.Sorted(maps.Keys(s.Distances)) {
		if d := s.Distances[id]; d.IsFar {
			far = append(far, fmt.Sprintf("%s (%v)", id, d.RoundTrip.Round(time.Millisecond)))
		}
	}
	if len(far) == 0 {
		return nil
	}
	text := "these peers are distant: " + strings.Join(far, ", ") + ". The default policy sends a client there only if it would wait longer here " +
		"than the detour takes, or if no nearer host can serve it. To spread idle connections and UDP flows too, give the policy price=ignore"
	findings := []Finding{{Host: s.ID, What: "distance", Level: "note", Text: text}}

	for _, name := range slices.Sorted(maps.Keys(s.Services)) {
		if service := s.Services[name]; service.Persistence > 0 && service.IsHashed {
			text := fmt.Sprintf("service %s is persistent, so a hash places its new clients, and sends many of them to distant peers. "+
				"If each client keeps to the addresses of one site, give the service policy: least-connections", name)
			findings = append(findings, Finding{Host: s.ID, What: "persistence", Level: "note", Text: text})
		}
	}
	return findings
}
