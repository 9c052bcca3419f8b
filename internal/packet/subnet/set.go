package subnet

import (
	"net/netip"
	"slices"
)

// A Set is a list of networks that is quick to search, however long it is. The zero Set is empty.
type Set struct {
	// networks are in order, and none contains another.
	networks []netip.Prefix
}

// NewSet returns the set of the networks.
func NewSet(networks []netip.Prefix) Set {
	var s Set
	for _, p := range sorted(networks) {
		if n := len(s.networks); n == 0 || !s.networks[n-1].Overlaps(p) {
			s.networks = append(s.networks, p)
		}
	}
	return s
}

// Contains reports whether one of the networks has an address.
func (s Set) Contains(a netip.Addr) bool {
	i, isFirst := slices.BinarySearchFunc(s.networks, a, compareFirstAddr)
	if isFirst {
		return true
	}
	return i > 0 && s.networks[i-1].Contains(a)
}

// Overlaps reports whether one of the networks has any address of p.
func (s Set) Overlaps(p netip.Prefix) bool {
	i, _ := slices.BinarySearchFunc(s.networks, p.Masked().Addr(), compareFirstAddr)
	return slices.ContainsFunc(s.networks[max(i-1, 0):min(i+1, len(s.networks))], p.Overlaps)
}

func compareFirstAddr(p netip.Prefix, a netip.Addr) int { return p.Addr().Compare(a) }

// sorted returns the valid networks in order, each once. A network comes before those that it contains.
func sorted(networks []netip.Prefix) (list []netip.Prefix) {
	for _, p := range networks {
		if p.IsValid() {
			list = append(list, p.Masked())
		}
	}
	slices.SortFunc(list, netip.Prefix.Compare)
	return slices.Compact(list)
}

// The widest networks that Summarize makes. Wider ones would have too many strangers.
const (
	widestSummary4 = 16
	widestSummary6 = 64
)

// Summarize returns at most n networks, in order, that stand for the given ones. While there are too many, it replaces
// those that are closest to each other by the smallest network around them. If that is not enough, it leaves some out.
// It widens no network within or around one of spared.
func Summarize(networks []netip.Prefix, n int, spared Set) []netip.Prefix {
	list := sorted(networks)
	if len(list) > n {
		list = NewSet(list).networks
	}
	for hostBits := 1; len(list) > n && hostBits <= 128-widestSummary6; hostBits++ {
		var merged []netip.Prefix
		for _, p := range list {
			bits := p.Addr().BitLen() - hostBits
			around, _ := p.Addr().Prefix(max(bits, widestSummary4))
			last := len(merged) - 1
			if last >= 0 && merged[last].Bits() >= around.Bits() && around.Overlaps(merged[last]) && !spared.Overlaps(around) {
				merged[last] = around
			} else {
				merged = append(merged, p)
			}
		}
		list = merged
	}
	return list[:min(n, len(list))]
}
