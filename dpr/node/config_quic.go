package node

import (
	"fmt"
	"slices"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/internal/linux/network"
)

// A QUIC service shares its sticky sessions with the persistent TCP service on the same address and port, its twin.
// The reason is that a browser switches between TCP and QUIC, and expects to find its session.

// findTCPTwin returns the name of the first persistent TCP service that shares an address and a port with s. It returns
// "" if there is none, or if s is no QUIC service.
func (s *Service) findTCPTwin(services []Service) string {
	if !s.QUIC {
		return ""
	}
	asTCP := *s
	asTCP.Proto = dpr.TCP
	for i := range services {
		if other := &services[i]; other.Persistence > 0 && findOverlap(&asTCP, other) != 0 {
			return other.Name
		}
	}
	return ""
}

// followTCPTwin gives a QUIC service the Persistence of the persistent TCP service on the same address and port, if
// there is one. If the QUIC service has no Policy, it also gets the TCP service's.
func (s *Service) followTCPTwin(services []Service) {
	name := s.findTCPTwin(services)
	if name == "" {
		return
	}
	twin := &services[slices.IndexFunc(services, func(other Service) bool { return other.Name == name })]
	s.Persistence = twin.Persistence
	if s.Policy == nil {
		s.Policy = twin.Policy
	}
}

// listUnlistedQUIC returns a warning for each port of a persistent TCP service on which a UDP socket listens, although
// no UDP service has that port. Such a socket probably serves HTTP/3. Of a range, only the first port is looked at.
func (c *Config) listUnlistedQUIC(host network.Stack) (warnings []string) {
	for _, s := range c.Services {
		if s.Proto != dpr.TCP || s.Persistence == 0 {
			continue
		}
		for _, ports := range s.Ports() {
			isListed := func(other Service) bool { return other.Proto == dpr.UDP && other.hasPort(ports.First) }
			if slices.ContainsFunc(c.Services, isListed) {
				continue
			}
			listens, err := host.HasListener(dpr.UDP, s.Addrs, [2]uint16{ports.First, ports.First})
			if listens && err == nil {
				warnings = append(warnings, fmt.Sprintf("service %s is persistent, and a UDP socket listens on its port %d, so clients that "+
					"change to HTTP/3 lose their host: add a service with protocol: quic and port: %[2]d", s.Name, ports.First))
			}
		}
	}
	return warnings
}
