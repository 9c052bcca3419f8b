package policies

import "github.com/carom-dpr/carom/lb"

// Maglev looks up the key in a table. The hosts have filled the table in turns, each in
// an order of its own. A host with half the weight has half the turns. Use it by
// pointer: it keeps its table until hosts or weights change.
//
// Source: Eisenbud and others, "Maglev: A Fast and Reliable Software Network Load
// Balancer", NSDI 2016, §3.4.
//
// Use it if the same key should always go to the same host. A pick costs the same with any
// number of hosts, and the shares are even: hosts of equal weight have the same number of
// entries, give or take one.
//
// [Rendezvous] moves fewer keys. If one of 100 hosts goes, Maglev also moves 0.55
// % of the keys that were not its own (0.14 % with ten times the Size). If some keys are
// popular, policies that know loads do better.
type Maglev struct {
	// Size is the number of entries, rounded up to a prime; 0 means 65537. A
	// hundred entries per host keep the shares within 1 %. An entry has 4 bytes.
	Size int
	// By says what is hashed. The default is ByConn.
	By FlowPart

	cached cache[maglev]
}

// maglevSize is the small size of the paper, enough for some 650 hosts.
const maglevSize = 65537

// maxMaglevSize limits the table to 64 MiB, for 160,000 hosts.
const maxMaglevSize = 1 << 24

// Build implements [lb.Policy].
func (p *Maglev) Build(s *lb.Snapshot) lb.Picker {
	table := p.cached.get(membersOf(s), func(m members) maglev {
		return newMaglev(m, p.Size)
	})
	return &hashPicker{table: table, by: p.By, self: s.Self()}
}

// A maglev is the lookup table. Each entry is a host's index.
type maglev []int32

func (t maglev) lookup(key uint64) int {
	if len(t) == 0 {
		return noHost
	}
	return int(t[scramble(key)%uint64(len(t))])
}

func newMaglev(m members, size int) maglev {
	if len(m) == 0 {
		return nil
	}
	if size <= 0 {
		size = maglevSize
	}
	size = nextPrime(min(size, maxMaglevSize))
	perms := make([]permutation, len(m))
	for k, h := range m {
		n := numbers(h.id)
		perms[k] = permutation{
			offset: n.below(uint64(size)),
			skip:   1 + n.below(uint64(size)-1),
			weight: h.weight,
		}
	}
	table := populate(perms, uint64(size))
	for i, k := range table {
		table[i] = m[k].host
	}
	return table
}

// A permutation is the order in which a host claims the entries. Since the size is prime, any skip visits all
// of them.
type permutation struct {
	offset, skip uint64
	weight       uint16
	credit       int64 // grows by weight in each round; a turn costs the greatest weight of all hosts
}

// populate is the paper's procedure of that name, with turns by weight. The entries of its result are indexes of perms.
func populate(perms []permutation, size uint64) maglev {
	table := make(maglev, size)
	maxWeight := int64(0)
	for i := range table {
		table[i] = noHost
	}
	for k := range perms {
		maxWeight = max(maxWeight, int64(perms[k].weight))
	}
	var filled uint64
	for {
		for k := range perms {
			p := &perms[k]
			p.credit += int64(p.weight)
			if p.credit < maxWeight {
				continue
			}
			p.credit -= maxWeight
			table[p.nextFree(table)] = int32(k)
			filled++
			if filled == size {
				return table
			}
		}
	}
}

// nextFree advances to the next free entry.
func (p *permutation) nextFree(table maglev) uint64 {
	for table[p.offset] != noHost {
		p.offset += p.skip
		if p.offset >= uint64(len(table)) {
			p.offset -= uint64(len(table))
		}
	}
	return p.offset
}

// nextPrime returns the smallest prime that is not below n. It is at least 3, so that a permutation has a
// skip to choose.
func nextPrime(n int) int {
	n = max(n, 3)
	for !isPrime(n) {
		n++
	}
	return n
}

func isPrime(n int) bool {
	for d := 2; d*d <= n; d++ {
		if n%d == 0 {
			return false
		}
	}
	return true
}
