package spec

import (
	"cmp"
	"math"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/cluster/frontends"
	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/lb/policies"
)

// rulesAt returns the rules that a host reports for the service.
func (s *Service) rulesAt(host string) reports.Rules {
	rules := reports.Rules(min(slices.Index(s.Backup, host)+1, int(reports.BackupRank)))
	if s.RefuseIfNoneHealthy {
		rules |= reports.RefusesIfNoneHealthy
	}
	if s.CloseIfUnhealthy {
		rules |= reports.ClosesIfUnhealthy
	}
	return rules
}

// FindReported returns a service that this host lacks, as its peers report it. It has all ports, and the default policy.
// A flag counts if any peer has it.
func FindReported(name string, members []reports.Member) (s Service, found bool) {
	s = Service{Name: name, Proto: dpr.TCP, Ports: []PortRange{{1, math.MaxUint16}}, Policy: policies.LeastConnections{}}
	ranks := make(map[string]reports.Rules)
	for _, m := range members {
		report := frontends.FindService(&m, name)
		if report == nil {
			continue
		}
		found = true
		s.RefuseIfNoneHealthy = s.RefuseIfNoneHealthy || report.Rules&reports.RefusesIfNoneHealthy != 0
		s.CloseIfUnhealthy = s.CloseIfUnhealthy || report.Rules&reports.ClosesIfUnhealthy != 0
		if ranks[m.ID] = report.Rules & reports.BackupRank; ranks[m.ID] > 0 {
			s.Backup = append(s.Backup, m.ID)
		}
	}
	slices.SortStableFunc(s.Backup, func(a, b string) int { return cmp.Compare(ranks[a], ranks[b]) })
	return s, found
}

// FindService returns the service with a name, if this host has it.
func (sp *Spec) FindService(name string) (s Service, found bool) {
	if i := slices.IndexFunc(sp.Services, func(s Service) bool { return s.Name == name }); i >= 0 {
		return sp.Services[i], true
	}
	return s, false
}
