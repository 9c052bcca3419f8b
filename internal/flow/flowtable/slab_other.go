//go:build !linux || race

package flowtable

// A slab is the memory of all shards. Its slices hold no pointers, so the collector does
// not scan them. The race detector also needs this version, since it sees only Go's own
// memory.
type slab struct {
	entries    []Entry
	buckets    []bucket
	secondKeys []Key // each entry's second key, if it has one
}

// newSlab allocates on Go's heap. It ignores sparse, which matters only for mapped memory.
func newSlab(entries, buckets int, sparse bool) (slab, error) {
	return slab{entries: make([]Entry, entries), buckets: make([]bucket, buckets), secondKeys: make([]Key, entries)}, nil
}

// release leaves the memory to the garbage collector.
func (slab) release() error { return nil }
