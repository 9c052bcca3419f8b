package node

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/carom-dpr/carom/internal/linux/network"
)

// listUnbalancedAddrs returns a warning for each service with BalancePeers that has a virtual address. Every host has
// such an address as its own, so the connections that its programs open to it never pass a router. Config.Addr is left
// out, since no peer has it, even if it is on lo.
func (c *Config) listUnbalancedAddrs(host network.Stack) (warnings []string) {
	services := slices.DeleteFunc(slices.Clone(c.Services), func(s Service) bool { return !s.BalancePeers })
	var candidates []netip.Addr
	for _, s := range services {
		for _, a := range s.Addrs {
			if a != c.Addr && !slices.Contains(candidates, a) {
				candidates = append(candidates, a)
			}
		}
	}
	virtual := host.VirtualAddrs(candidates)
	for _, s := range services {
		if i := slices.IndexFunc(s.Addrs, func(a netip.Addr) bool { return slices.Contains(virtual, a) }); i >= 0 {
			warnings = append(warnings, fmt.Sprintf("service %s has balance_peers, but %v is on lo or a dummy interface, so a program on this host "+
				"that dials it always reaches this host's server, even a backup or an unhealthy one: "+
				"let such programs dial a proxy such as HAProxy; see docs/MIGRATING.md", s.Name, s.Addrs[i]))
		}
	}
	return warnings
}

// warnOfUnbalancedAddrs logs the warnings of listUnbalancedAddrs, except those that are known.
func (c *Config) warnOfUnbalancedAddrs(host network.Stack, known []string) {
	for _, warning := range c.listUnbalancedAddrs(host) {
		if !slices.Contains(known, warning) {
			c.Logger.Warn(warning, "event", "peers-unbalanced")
		}
	}
}
