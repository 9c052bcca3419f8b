package config

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/internal/inspect/choices"
)

// Notes returns what an operator should know about settings that may well be right.
func (s *Settings) Notes() (notes []string) {
	for _, service := range s.Services {
		policy := s.Policies[service.Name]
		hostsAgree := policy == "" || strings.Contains(policy, "by=client")
		if service.Persistence > 0 && !choices.IsDryRun(service.Policy) && !hostsAgree {
			notes = append(notes, fmt.Sprintf("service %s has persistence and the policy %s. Its choice for a new client takes up to a second to reach "+
				"the other hosts, so a client that dials a name can be split between servers during that second. Without a policy, all hosts choose alike",
				service.Name, policy))
		}
		hasBothFamilies := slices.ContainsFunc(service.Addrs, netip.Addr.Is4) && slices.ContainsFunc(service.Addrs, netip.Addr.Is6)
		if service.Persistence > 0 && hasBothFamilies {
			notes = append(notes, fmt.Sprintf("service %s has persistence and both IP versions. After any lost SYN, as at each restart of a router, "+
				"browsers change from IPv6 to IPv4, count as new clients, and may lose their sessions. Put only one IP version into DNS for this service",
				service.Name))
		}
	}
	const httpPort, httpsPort = 80, 443
	for _, plain := range s.listTCPServicesAt(httpPort) {
		for _, secure := range s.listTCPServicesAt(httpsPort) {
			areBothPersistent := plain.Name != secure.Name && plain.Persistence > 0 && secure.Persistence > 0
			if areBothPersistent && slices.ContainsFunc(plain.Addrs, func(a netip.Addr) bool { return slices.Contains(secure.Addrs, a) }) {
				notes = append(notes, fmt.Sprintf("ports 80 and 443 are in two persistent services, %s and %s. Each binds its clients by itself, "+
					"so a drain can split a client between two servers. Use one service for both, with port: [80, 443]", plain.Name, secure.Name))
			}
		}
	}
	return notes
}
