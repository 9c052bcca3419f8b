package config

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/carom-dpr/carom/dpr"
	"github.com/carom-dpr/carom/dpr/node"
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
	for _, plain := range s.listPersistentAt(httpPort) {
		for _, secure := range s.listPersistentAt(httpsPort) {
			if plain != secure && s.shareAddr(plain, secure) {
				notes = append(notes, fmt.Sprintf("ports 80 and 443 are in two persistent services, %s and %s. Each binds its clients by itself, "+
					"so a drain can split a client between two servers. Use one service for both, with port: [80, 443]", plain.Name, secure.Name))
			}
		}
	}
	return notes
}

// listPersistentAt returns the persistent TCP services that have a port.
func (s *Settings) listPersistentAt(port uint16) (found []*node.Service) {
	for i, service := range s.Services {
		if service.Persistence == 0 || service.Proto == dpr.UDP {
			continue
		}
		for _, ports := range service.Ports() {
			if ports.First <= port && port <= ports.Last {
				found = append(found, &s.Services[i])
			}
		}
	}
	return found
}

// shareAddr reports whether clients reach two services at the same address.
func (s *Settings) shareAddr(a, b *node.Service) bool {
	addrsOf := func(service *node.Service) []netip.Addr {
		if len(service.Addrs) == 0 {
			return []netip.Addr{s.Addr}
		}
		return service.Addrs
	}
	return slices.ContainsFunc(addrsOf(a), func(addr netip.Addr) bool { return slices.Contains(addrsOf(b), addr) })
}
