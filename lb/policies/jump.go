package policies

import "github.com/carom-dpr/carom/lb"

// Jump numbers the hosts in the order of their IDs, and computes the number for a key.
// It needs no table. If a host may not get connections, it keeps its number, and its
// keys draw again. A host with less weight gets fewer keys, in proportion.
//
// Source: Lamping and Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm", arXiv
// 1406.2294, 2014.
//
// Use it if hosts are numbered, and new ones come at the end. A new host then gets its
// share of the keys, and no others move. A pick takes ln n steps.
//
// Do not use it if hosts leave for good. If one in the middle goes, the numbers of all
// hosts after it change, and most of their keys move. (While a host only drains or fails,
// only its own keys do.) Use [Rendezvous], [Maglev] or [Ring] then.
type Jump struct {
	// By says what is hashed. The default is ByConn.
	By Key
}

// Build implements [lb.Policy].
func (p Jump) Build(s *lb.Snapshot) lb.Picker {
	j := &jump{accept: make([]uint64, len(s.Hosts)), heaviest: uint64(membersOf(s).heaviest)}
	for i := range s.Hosts {
		if h := &s.Hosts[i]; h.Eligible() {
			j.accept[i], j.some = uint64(h.Weight), true
		}
	}
	return &placed{j, p.By, s.Self()}
}

type jump struct {
	accept   []uint64 // by host: its weight, 0 if not eligible
	heaviest uint64
	some     bool // at least one host is eligible
}

// jumpTries limits the draws for a key. If one host in ten is eligible, one key in a
// thousand needs more, and goes to the next eligible host.
const jumpTries = 64

func (j *jump) place(key uint64) int {
	if !j.some {
		return -1
	}
	d, host := draws(key), 0
	for range jumpTries {
		host = jumpHash(d.next(), len(j.accept))
		if d.below(j.heaviest) < j.accept[host] {
			return host
		}
	}
	for j.accept[host] == 0 {
		host = (host + 1) % len(j.accept)
	}
	return host
}

// jumpHash returns the key's bucket out of n. In the paper's words, the key jumps to bucket
// j when the number of buckets grows from j to j+1, and the next jump depends on the last
// one and one random number.
func jumpHash(key uint64, n int) int {
	at, next := int64(-1), int64(0)
	for next < int64(n) {
		at = next
		key = key*2862933555777941757 + 1
		next = int64(float64(at+1) * (float64(1<<31) / float64(key>>33+1)))
	}
	return int(at)
}
