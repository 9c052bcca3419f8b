// Package rendezvous ranks hosts for a key, in the same order on every machine. The policy Rendezvous chooses by it, and
// so does the engine when a persistent client needs another host. So both agree on who comes next.
//
// Source: Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", IEEE/ACM ToN 6(1), 1998. The weights
// are as in Schindelhauer and Schomaker, "Weighted Distributed Hash Tables", SPAA 2005.
package rendezvous

import (
	"math"

	"github.com/carom-dpr/carom/internal/util/splitmix"
)

// Seed returns the number that stands for a host. It is derived from the FNV-1a hash of the host's ID and a zero byte.
func Seed(id string) uint64 {
	const offsetBasis, prime = 14695981039346656037, 1099511628211
	hash := uint64(offsetBasis)
	for i := range len(id) {
		hash = (hash ^ uint64(id[i])) * prime
	}
	return splitmix.Mix(hash*prime + splitmix.Gamma)
}

// Score returns a host's score for a key. Among hosts of equal weight, the highest score wins.
func Score(key, seed uint64) uint64 { return splitmix.Mix((key ^ seed) + splitmix.Gamma) }

// Delay returns the rank of a score among hosts of any weights, where the shortest delay wins. It is the time until an
// event that happens at the rate of the weight, so a host comes first with a probability in proportion to its weight.
func Delay(score uint64, weight uint16) float64 {
	uniform := (float64(score>>11) + 0.5) / (1 << 53)
	return -math.Log(uniform) / float64(weight)
}
