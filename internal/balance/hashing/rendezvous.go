package hashing

import (
	"hash/fnv"
	"math"
)

// Rendezvous hashing ranks hosts for a key. The policy Rendezvous chooses by it, and so does the engine when a persistent
// client needs another host. So both agree on who comes next.
//
// Source: Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", IEEE/ACM ToN 6(1), 1998. The weights
// are as in Schindelhauer and Schomaker, "Weighted Distributed Hash Tables", SPAA 2005.

// HostSeed returns the number that stands for a host. It is derived from the FNV-1a hash of the host's ID and a zero byte.
func HostSeed(id string) uint64 {
	hash := fnv.New64a()
	hash.Write([]byte(id))
	hash.Write([]byte{0})
	return Mix(hash.Sum64() + Gamma)
}

// RendezvousScore returns a host's score for a key. Among hosts of equal weight, the highest score wins.
func RendezvousScore(key, seed uint64) uint64 { return Mix((key ^ seed) + Gamma) }

// RendezvousDelay returns the rank of a score among hosts of any weights, where the shortest delay wins. It is the time
// until an event that happens at the rate of the weight. So a host comes first with a probability in proportion to its
// weight.
func RendezvousDelay(score uint64, weight uint16) float64 {
	uniform := (float64(score>>11) + 0.5) / (1 << 53)
	return -math.Log(uniform) / float64(weight)
}
