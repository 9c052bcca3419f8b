//go:build !amd64 && !arm64

package flowtable

import (
	"sync/atomic"
	"unsafe"
)

// prefetch loads the 64-byte lines with these numbers, counted from base. A loop that does
// nothing else has as many loads in progress at once as the processor allows.
func prefetch(base unsafe.Pointer, lines []uint32) {
	for _, i := range lines {
		atomic.LoadUint32((*uint32)(unsafe.Add(base, uintptr(i)*64)))
	}
}
