//go:build !linux || race

package flowtable

// A slab is the memory of all shards. Its slices hold no pointers, so the collector does
// not scan them. The race detector also needs this version, since it sees only Go's own
// memory.
type slab struct {
	entries []Entry
	buckets []bucket
	twins   []Key
}

func newSlab(entries, buckets int, _ bool) (slab, error) {
	return slab{entries: make([]Entry, entries), buckets: make([]bucket, buckets), twins: make([]Key, entries)}, nil
}

// release leaves the memory to the garbage collector.
func (slab) release() error { return nil }
