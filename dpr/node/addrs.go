package node

import (
	"net/netip"
	"slices"
)

// frontendAddrs returns the addresses of all services, without duplicates.
func (c *Config) frontendAddrs() []netip.Addr {
	var list []netip.Addr
	for _, s := range c.Services {
		list = append(list, s.Addrs...)
	}
	return sortUnique(list)
}

// sortUnique sorts the addresses and removes duplicates.
func sortUnique(list []netip.Addr) []netip.Addr {
	slices.SortFunc(list, netip.Addr.Compare)
	return slices.Compact(list)
}

// allMatch reports whether f is true for each item.
func allMatch[T any](list []T, f func(T) bool) bool {
	return !slices.ContainsFunc(list, func(x T) bool { return !f(x) })
}
