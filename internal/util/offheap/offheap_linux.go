//go:build linux && !race

package offheap

import "golang.org/x/sys/unix"

// Bytes returns n zero bytes. Using them after release crashes the program.
func Bytes(n int) (b []byte, release func()) {
	b, err := unix.Mmap(-1, 0, n, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return make([]byte, n), func() {}
	}
	_ = unix.Madvise(b, unix.MADV_NOHUGEPAGE) // It fails if the kernel has no huge pages.
	return b, func() { _ = unix.Munmap(b) }
}
