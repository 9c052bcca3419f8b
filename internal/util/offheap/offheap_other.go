//go:build !linux || race

package offheap

// Bytes returns n zero bytes of the heap. The race detector also needs this version, since it sees only Go's own memory.
func Bytes(n int) (b []byte, release func()) { return make([]byte, n), func() {} }
