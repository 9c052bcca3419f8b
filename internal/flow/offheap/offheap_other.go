//go:build !linux || race

package offheap

// Make returns n zero values in the heap. The race detector also needs this version, since it sees only Go's own memory.
func Make[T any](n int) (values []T, release func()) { return make([]T, n), func() {} }
