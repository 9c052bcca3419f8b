package node

import (
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/load/reports"
	"github.com/carom-dpr/carom/internal/util/setting"
)

// maxRanges is how many ports or ranges all services may have together. The BPF programs search them for each new
// flow that a peer redirects.
const maxRanges = reports.MaxServices

// Ports returns all ports of the service, beginning with Port. A single port has its Last equal to its First,
// never 0. SetPorts splits a leading range into Port and the first of MorePorts, so Ports joins these two if they are
// adjacent.
func (s *Service) Ports() []PortRange {
	list := []PortRange{{s.Port, s.Port}}
	for i, r := range s.MorePorts {
		if i == 0 && int(r.First) == int(s.Port)+1 {
			list[0].Last = r.withLast().Last
			continue
		}
		list = append(list, r.withLast())
	}
	return list
}

// SetPorts sets Port and MorePorts from a list of all ports, such as [Service.Ports] returns.
func (s *Service) SetPorts(all ...PortRange) {
	s.Port = 0
	s.MorePorts = nil
	if len(all) == 0 {
		return
	}
	s.Port = all[0].First
	isOnePort := all[0].Last == 0 || all[0].Last == s.Port
	if !isOnePort {
		s.MorePorts = []PortRange{{s.Port + 1, all[0].Last}}
	}
	s.MorePorts = append(s.MorePorts, all[1:]...)
}

// withLast returns the range with its Last set.
func (r PortRange) withLast() PortRange { return PortRange{r.First, max(r.First, r.Last)} }

// hasPort reports whether the port is one of the service's.
func (s *Service) hasPort(port uint16) bool {
	return findSharedPort(s.Ports(), PortRange{port, port}) != 0
}

// findSharedPort returns a port that is in one of the ranges and in one of the others, or 0.
func findSharedPort(ranges []PortRange, others ...PortRange) uint16 {
	for _, a := range ranges {
		for _, b := range others {
			if first := max(a.First, b.First); first <= min(a.Last, b.Last) {
				return first
			}
		}
	}
	return 0
}

// findOverlap returns a port that both services have at the same address, or 0.
func findOverlap(a, b *Service) uint16 {
	shareAddr := slices.ContainsFunc(a.Addrs, func(x netip.Addr) bool { return slices.Contains(b.Addrs, x) })
	if a.Proto != b.Proto || !shareAddr {
		return 0
	}
	return findSharedPort(a.Ports(), b.Ports()...)
}

func (s *Service) validateMorePorts() error {
	earlier := []PortRange{{s.Port, s.Port}}
	for i, r := range s.MorePorts {
		isReversed := r.Last != 0 && r.Last < r.First
		if r.First == 0 || isReversed {
			return setting.Errorf(setting.Item("MorePorts", i), "is %d to %d: give a port, or the first and the last of a range", r.First, r.Last)
		}
		if port := findSharedPort(earlier, r.withLast()); port != 0 {
			return setting.Errorf(setting.Item("MorePorts", i), "has port %d a second time: remove one", port)
		}
		earlier = append(earlier, r.withLast())
	}
	return nil
}
