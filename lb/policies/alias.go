package policies

import (
	"math"
	"math/bits"
)

// An aliasTable draws hosts with given probabilities in constant time: each of n equally likely slots belongs
// to one host up to a limit, and to another beyond it (Walker, ACM TOMS 3(3), 1977; built as by Vose, IEEE
// TSE 17(9), 1991).
type aliasTable []aliasSlot

type aliasSlot struct {
	limit         uint64 // divides the slot, whose width is 2^64
	below, beyond int32  // the hosts on either side of the limit
}

// newAliasTable gives hosts[k] the share weights[k] of their sum, which must be positive. It overwrites
// weights.
func newAliasTable(hosts []int32, weights []float64) aliasTable {
	sum := 0.0
	for _, w := range weights {
		sum += w
	}
	t := make(aliasTable, len(hosts))
	var small, large []int // the hosts whose remaining weights are less than a slot, and the others
	for k := range weights {
		weights[k] *= float64(len(hosts)) / sum
		t[k] = aliasSlot{limit: math.MaxUint64, below: hosts[k], beyond: hosts[k]}
		if weights[k] < 1 {
			small = append(small, k)
		} else {
			large = append(large, k)
		}
	}
	for len(small) > 0 && len(large) > 0 {
		// A large host fills up the slot of a small one.
		short := small[len(small)-1]
		donor := large[len(large)-1]
		small = small[:len(small)-1]
		t[short].limit = uint64(weights[short]*(1<<63)) << 1 // times 2^64, in two steps against overflow
		t[short].beyond = hosts[donor]
		weights[donor] -= 1 - weights[short]
		if weights[donor] < 1 {
			large = large[:len(large)-1]
			small = append(small, donor)
		}
	}
	return t
}

// draw returns the host for a random number.
func (t aliasTable) draw(x uint64) int {
	slot, rest := bits.Mul64(x, uint64(len(t)))
	s := &t[slot]
	if rest >= s.limit {
		return int(s.beyond)
	}
	return int(s.below)
}
