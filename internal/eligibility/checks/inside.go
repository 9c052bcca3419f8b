package checks

import (
	"net/netip"
	"slices"
)

// findInsiders returns, by host ID, the clients that are that peer itself or sit behind it. A network that several hosts
// name is behind none of them: it is a further one to which they are attached, and its clients are balanced.
func (f *Facts) findInsiders() map[string][]netip.Prefix {
	namedBy := make(map[netip.Prefix]int)
	for _, m := range f.Members {
		for _, network := range m.Inside {
			namedBy[network]++
		}
	}
	isShared := func(network netip.Prefix) bool { return namedBy[network] > 1 }
	byPeer := make(map[string][]netip.Prefix)
	for id, m := range f.Members {
		if !m.Local && len(m.Inside) > 0 {
			byPeer[id] = slices.DeleteFunc(slices.Clone(m.Inside), isShared)
		}
	}
	return byPeer
}
