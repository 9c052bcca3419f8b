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

// Ports returns all ports of the service, beginning with Port. Each Last is set.
func (s *Service) Ports() []PortRange {
	list := append([]PortRange{{s.Port, s.PortEnd}}, s.MorePorts...)
	for i := range list {
		list[i].Last = max(list[i].First, list[i].Last)
	}
	return list
}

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
	if a.Proto != b.Proto || !slices.ContainsFunc(a.Addrs, func(x netip.Addr) bool { return slices.Contains(b.Addrs, x) }) {
		return 0
	}
	return findSharedPort(a.Ports(), b.Ports()...)
}

func (s *Service) validateMorePorts() error {
	all := s.Ports()
	for i, r := range s.MorePorts {
		if r.First == 0 || r.Last != 0 && r.Last < r.First {
			return setting.Errorf(setting.Item("MorePorts", i), "is %d to %d: give a port, or the first and the last of a range", r.First, r.Last)
		}
		if port := findSharedPort(all[:i+1], all[i+1]); port != 0 {
			return setting.Errorf(setting.Item("MorePorts", i), "has port %d a second time: remove one", port)
		}
	}
	return nil
}
