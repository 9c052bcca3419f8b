package node

import (
	"net/netip"
	"slices"
)

// dialled returns the addresses at which this host is dialled, without duplicates.
func (c *Config) dialled() []netip.Addr {
	var list []netip.Addr
	for _, s := range c.Services {
		list = append(list, s.Addrs...)
	}
	return unique(list)
}

// unique sorts the addresses and removes duplicates.
func unique(list []netip.Addr) []netip.Addr {
	slices.SortFunc(list, netip.Addr.Compare)
	return slices.Compact(list)
}

// all reports whether something is true of each item.
func all[T any](list []T, is func(T) bool) bool {
	return !slices.ContainsFunc(list, func(x T) bool { return !is(x) })
}
